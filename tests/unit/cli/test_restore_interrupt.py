"""What Ctrl-C says during the request that replaces a project's data."""

from unittest import mock

import pytest

from loadbalancer.cli.client.backup import BackupUpload


def test_interrupted_restore_says_that_it_continues(capsys: pytest.CaptureFixture[str]) -> None:
    reader = mock.Mock()
    reader.manifest.data = {}
    upload = BackupUpload(mock.Mock(), reader, "shop", ())

    with (
        mock.patch.object(upload, "_request", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        upload.restore(allow_missing_data=False)

    assert "the restore continues" in capsys.readouterr().err
