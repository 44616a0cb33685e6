"""Configuration files as people save them: each gives the right values, or a message that names the cause."""

from __future__ import annotations

import pytest

from trmq.config import BrokerConfig, load_broker, load_controller, load_namesrv
from trmq.config.properties import decode_properties
from trmq.errors import ConfigError

TEXT = "brokerName=broker-a.prod\r\n# 商店的消息服务器\r\nfileReservedTime=120\r\n"
WANTED = BrokerConfig(broker_name="broker-a.prod", file_reserved_time=120)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "gbk", "big5", "latin-1"])
def test_the_encoding_of_a_file_changes_no_value(encoding):
    loaded = load_broker(decode_properties(TEXT.replace("#", "# ö").encode(encoding, "ignore")))
    assert (loaded.config, loaded.warnings) == (WANTED, ())


def test_a_value_in_another_encoding_is_not_guessed():
    with pytest.raises(ConfigError, match="line 2: the value of storePathRootDir is not UTF-8 text: save the file as UTF-8"):
        load_broker(decode_properties("\nstorePathRootDir=/数据".encode("gbk")))


@pytest.mark.parametrize("line", ["\u3000# note", "\u3000", "\uff03 note", "\u00a0 # note", "<!--\n  Licensed to you\n  -->"])
def test_a_line_that_was_meant_as_a_comment_is_skipped(line):
    assert load_broker(f"{line}\n{TEXT}").config == WANTED


def test_a_key_in_an_xml_comment_counts_as_for_apache_and_gets_a_warning():
    loaded = load_namesrv("<!-- old\nlistenPort=1\n-->\n")
    assert loaded.config.listen_port == 1
    assert "line 2: listenPort='1' is used exactly as written, because <!-- does not begin a comment" in loaded.warnings[0]
    with pytest.raises(ConfigError, match="line 2: nonsense is not a setting"):
        load_namesrv("<!-- a -->\nnonsense=1\n<!-- b -->")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("brokerRole=SYNC_MASTER # wait", "a comment needs a line of its own"),
        ("aclEnable=false # later", "a comment needs a line of its own"),
        ('brokerName="a"', "the quotes are a part of the value"),
        ("listenPort=${PORT}", "variables are not expanded"),
        ("namesrvAddr=a\uff1a9876", "full-width punctuation"),
        ("brokerName\u200b=a", r"'brokerName\\u200b' has an invisible or full-width character"),
        ("\u3000brokerName=a", "invisible or full-width character"),
        ("brokerName=a..b", "single dots"),
    ],
)
def test_a_refusal_names_the_cause(line, cause):
    with pytest.raises(ConfigError, match=cause):
        load_broker(line)


@pytest.mark.parametrize(
    ("value", "cause"), [("/data # big", "a comment"), ("'/data'", "the quotes"), ("$HOME/s", "variables"), (r"D:\rocketmq", "a backslash")]
)
def test_a_path_that_counts_as_it_stands_gets_a_warning(value, cause):
    (warning,) = load_broker(f"storePathRootDir={value}").warnings
    assert warning.startswith("broker.conf line 1: storePathRootDir=")
    assert f"is used exactly as written; {cause}" in warning


def test_a_password_may_look_like_a_mistake():
    assert load_broker("tls.server.keyPassword=$ecret #1").warnings == ()


def test_all_problems_are_listed_at_once_up_to_a_limit():
    with pytest.raises(ConfigError) as caught:
        load_broker("brokerNam=a\nbrokerId=0\nlistenPort=x\naclEnable=true")
    assert [line.split(":")[0] for line in str(caught.value).splitlines()] == [f"broker.conf line {number}" for number in (1, 3, 4)]
    with pytest.raises(ConfigError, match=r"line 20: .*\nthe check stops after 20 problems$"):
        load_broker("x\n" * 1000)


def test_one_file_serves_all_servers_and_keys_that_apache_ignores_have_no_effect():
    text = "enableControllerMode=false\nenableControllerInNamesrv=false\njRaftGroupId=g\nabortFile=/a"
    broker = load_broker(text)
    assert broker.config == BrokerConfig()
    assert broker.unneeded == ("enableControllerInNamesrv", "jRaftGroupId", "abortFile")
    assert "enableControllerMode" in load_namesrv(text).unneeded
    assert "enableControllerMode" in load_controller(text).unneeded


def test_an_old_spelling_still_works():
    assert load_broker("mapedFileSizeCommitLog=4096").config.mapped_file_size_commit_log == 4096
