import pytest


@pytest.fixture(autouse=True)
def _no_handler_has_a_bug(caplog):
    """The service answers an unexpected exception with a status, and only its log shows it."""
    yield
    assert [record.exc_text for record in caplog.get_records("call") if record.exc_info] == []
