"""The sample replica."""

import pytest

from server.app import create_app
from server.services import ServiceConfigError


@pytest.mark.parametrize(
    ("path", "accept", "status"),
    [("/", "text/html,*/*;q=0.8", 200), ("/", "*/*", 400), ("/", None, 400), ("/other", "text/html", 400)],
)
async def test_root_serves_help_page_to_browsers(path: str, accept: str | None, status: int) -> None:
    """Other clients still get the error response."""
    client = create_app("Server-<1>").test_client()
    response = await client.get(path, headers={"Accept": accept} if accept else {})
    assert response.status_code == status
    if status == 200:
        page = await response.get_data(as_text=True)
        assert 'href="/home"' in page
        assert "Server-&lt;1&gt;" in page
    else:
        message = f"<Error> '{path}' endpoint does not exist in server replicas"
        assert await response.get_json() == {"message": message, "status": "failure"}


@pytest.mark.parametrize(("choice", "id"), [("", "S5"), ("hostname", "S5"), ("number", "4")])
async def test_home_id_selects_the_name(monkeypatch: pytest.MonkeyPatch, choice: str, id: str) -> None:
    monkeypatch.setenv("HOME_ID", choice)
    monkeypatch.setenv("SERVER_NUMBER", "4")
    response = await create_app("S5").test_client().get("/home")
    assert await response.get_json() == {"message": f"Hello from Server: {id}", "status": "successful"}


@pytest.mark.parametrize(("choice", "culprit"), [("digits", "digits"), ("number", "SERVER_NUMBER")])
def test_unusable_home_id_is_rejected(monkeypatch: pytest.MonkeyPatch, choice: str, culprit: str) -> None:
    monkeypatch.setenv("HOME_ID", choice)
    monkeypatch.delenv("SERVER_NUMBER", raising=False)
    with pytest.raises(ServiceConfigError, match=culprit):
        create_app("S5")
