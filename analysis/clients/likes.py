"""The interactive `likes` client, with commands such as `like cats`."""

from functools import partial
from typing import Any

from analysis.clients.arguments import UnclearArgumentsError, split_around_name, split_words
from analysis.clients.session import InteractiveSession, print_response

DEFAULT_TOPIC = "cats"
"""The topic of a command that names none, until the user has named one."""


def run_client(url: str, **session_options: Any) -> bool:
    """Run the prompt against the load balancer at `url` until the user exits. Return as `run_prompt` does."""
    session = InteractiveSession(url, "likes", **session_options)
    last_topic = DEFAULT_TOPIC

    def change(method: str, topic: str = "", times: str = "1") -> None:
        nonlocal last_topic
        topic = last_topic = topic or last_topic
        for _ in range(int(times)):
            response = session.request(method, "likes", topic)
            print_response(response, lambda message: f"{message['topic']}: {message['likes']}")
            if isinstance(response, str):
                return

    def list_top_topics() -> None:
        rows = session.request("GET", "likes")
        print_response(
            rows,
            lambda response: "\n".join(f"{r['topic']}: {r['likes']}" for r in response["topics"]) or "none",
        )

    return session.run_prompt(
        {
            "like": (
                f"[TOPIC [TIMES]]   like a topic (default: the previous one, at first {DEFAULT_TOPIC})",
                (0, 1, 2),
                partial(change, "POST"),
            ),
            "unlike": ("[TOPIC]           remove a like", (0, 1), partial(change, "DELETE")),
            "show": ("[TOPIC]           the likes of a topic", (0, 1), partial(change, "GET")),
            "most": ("                  the topics with the most likes", (0,), list_top_topics),
        },
        _split_arguments,
    )


def _split_arguments(command: str, text: str) -> list[str]:
    """Return the topic, and for `like` the number of likes if one follows."""
    words = split_words(text)
    if command != "like" or len(words) < 2 or not words[-1].removeprefix("-").isdecimal():
        return split_around_name(text)

    topic, times = split_around_name(text, after=1)
    if times.startswith("-"):
        raise UnclearArgumentsError(f'the number of likes cannot be negative; write unlike "{topic}"')

    # In `like Blade Runner 2049`, the number may well be a part of the topic.
    if len(words) > 2:
        raise UnclearArgumentsError(
            f'{times} may belong to the topic; write like "{topic} {times}" or like "{topic}" {times}'
        )
    return [topic, times]
