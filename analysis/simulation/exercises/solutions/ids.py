"""Unique ids without a message: the name of the node, and a number that survives its crashes."""

from analysis.simulation import Ids


class Solution(Ids):
    def generate(self) -> str:
        self.storage["count"] = self.storage.get("count", 0) + 1
        return f"{self.id}-{self.storage['count']}"
