"""How transcoding.py is tested: `pytest examples/test_transcoding.py`.

That rows of one key do not run side by side is Rowlock's to test. Yours are the handler, and that the key is the one
that you mean.
"""

import pytest
import transcoding
from sqlalchemy.orm import Session
from transcoding import Base, Video

from rowlock import Context
from rowlock.testing import TestApp, context


def test_videos_are_transcoded_under_the_key_of_their_account(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(transcoding, "encode", lambda video: None)
    with TestApp(transcoding.app) as case:
        Base.metadata.create_all(case.engine())
        with Session(case.engine()) as session, session.begin():
            session.add_all([Video(account=7, title="Holiday"), Video(account=8, title="Cat")])
        assert case.drain() == 2
        with Session(case.engine()) as session:
            assert all(video.watchable_since for video in session.query(Video))
    assert [line for line in capsys.readouterr().out.splitlines() if "done" in line] == [
        "account-7: Holiday is done",
        "account-8: Cat is done",
    ]


def test_the_handler_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[Video] = []
    monkeypatch.setattr(transcoding, "encode", encoded.append)
    ctx: Context = context(transcoding.transcode, key="account-7")
    video = Video(id=1, account=7, title="Holiday")
    transcoding.transcode.handler(video, ctx)
    assert encoded == [video]
