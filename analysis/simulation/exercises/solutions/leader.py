"""An election as in Raft: a node has one vote in each term, and a majority of the votes wins it."""

from dataclasses import dataclass

from analysis.simulation import Election, RefusedError, endpoint


@dataclass(frozen=True)
class Vote:
    term: int


class Solution(Election):
    @endpoint(Vote)
    def vote(self, message: Vote, sender: str) -> None:
        if message.term <= self.storage.get("term", 0):
            raise RefusedError("this node has voted in that term, or in a later one")
        self.storage["term"] = message.term

    async def campaign(self) -> int:
        term: int = self.storage.get("term", 0) + 1
        await self.quorum([self.ask(node, Vote(term)) for node in self.nodes], self.majority)
        return term
