# These tests pass invalid arguments on purpose, and JSON values are untyped.
# pyright: reportArgumentType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false

import json
import pickle
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rowlock.errors import RowlockError, SettingsError
from rowlock.model.attempts.backoff import Backoff
from rowlock.model.messages.masking import masked_url
from rowlock.model.settings.settings import Settings, effective_values, has_setting, workers_for

URL = "postgresql://app:S3CR3T@db/shop"

TOUR: dict[str, Any] = {
    "database": {"default": {"url": {"env": "DATABASE_URL"}, "pool": 10, "auto_migrate": True}},
    "runtime": {"mode": "all", "shutdown_ms": 30000},
    "http": {"app": "newsroom.main:api", "host": "127.0.0.1", "port": 8000},
    "health": {"host": "0.0.0.0", "port": 9090},
    "job": {
        "workers": 4,
        "queues": {"billing": 2},
        "poll_ms": 250,
        "lease_ms": 60000,
        "retry_base_ms": 1000,
        "retry_max_ms": 300000,
        "unknown_ms": 3600000,
    },
    "retention": {"overrides": {"rowlock_job": "14d"}},
}


def nested(path: str, value: object) -> dict[str, Any]:
    """Return nested settings that have `value` at the dotted `path`."""
    for key in reversed(path.split(".")):
        value = {key: value}
    assert isinstance(value, dict)
    return value


def look(settings: Settings, path: str) -> object:
    found: Any = settings
    for key in path.split("."):
        found = found[key] if isinstance(found, Mapping) else getattr(found, key)
    return found


def refusal(source: object) -> str:
    with pytest.raises(SettingsError) as caught:
        Settings.load(source)
    assert isinstance(caught.value, RowlockError)
    assert isinstance(caught.value, ValueError)
    return str(caught.value)


# --- defaults and bounds ---------------------------------------------------------------------------------------


def test_defaults() -> None:
    # contract: M2, M3
    for settings in (Settings.load(), Settings.load(None), Settings.load({})):
        job = settings.job
        assert (job.workers, job.queues, job.poll_ms, job.lease_ms) == (4, {}, 250, 60_000)
        assert (job.retry_base_ms, job.retry_max_ms, job.unknown_ms) == (1_000, 300_000, 3_600_000)
        assert (job.payload_max, job.sweep_ms, job.lock_wait_ms, job.overrun_ms) == (1_048_576, 60_000, 2_000, 60_000)
        assert job.backoff == Backoff(1, timedelta(minutes=5))
        assert (settings.runtime.mode, settings.runtime.shutdown_ms) == (None, 30_000)
        assert (settings.http.app, settings.http.host, settings.http.port) == (None, "127.0.0.1", 8000)
        assert settings.health.port is None
        assert settings.database == {}
        assert settings.retention.overrides == {}


def test_the_example_settings_file_loads(tmp_path: Path) -> None:
    # contract: M1
    file = tmp_path / "setting.json"
    file.write_text(json.dumps(TOUR))
    for source in (TOUR, file, str(file)):
        settings = Settings.load(source)
        assert effective_values(settings) == {
            **TOUR,
            "database": {"default": {**TOUR["database"]["default"], "notify": True}},
            "job": {
                **TOUR["job"],
                "lock_wait_ms": 2000,
                "payload_max": 1_048_576,
                "sweep_ms": 60000,
                "overrun_ms": 60_000,
                "timeout_max_ms": 3_600_000,
                "errors": "safe",
                "strict": False,
            },
            "web": {"host": "127.0.0.1", "port": 8001, "path": "/"},
        }
    assert Settings.load(settings) is settings


@pytest.mark.parametrize(
    ("path", "low", "high"),
    [
        ("job.workers", 1, 256),
        ("job.queues.billing", 1, 256),
        ("job.poll_ms", 1, 60_000),
        ("job.lease_ms", 100, 7_200_000),
        ("job.retry_base_ms", 1, 300_000),
        ("job.retry_max_ms", 1_000, 86_400_000),
        ("runtime.shutdown_ms", 1, 86_400_000),
        ("job.payload_max", 1, 24 * 1024 * 1024),
        ("job.unknown_ms", 0, 604_800_000),
        ("job.timeout_max_ms", 3_600_000, 86_400_000),
        ("job.sweep_ms", 100, 600_000),
        ("job.overrun_ms", 1, 7_200_000),
        ("job.lock_wait_ms", 1, 60_000),
        ("database.default.pool", 1, 1_000),
        ("http.port", 0, 65_535),
        ("health.port", 0, 65_535),
    ],
)
def test_bounds_are_inclusive_and_enforced(path: str, low: int, high: int) -> None:
    # contract: M1, M2
    for value in (low, high):
        assert look(Settings.load(nested(path, value)), path) == value
    for value in (low - 1, high + 1, -1, 10**30, -(10**5000)):
        said = refusal(nested(path, value))
        if (path, value) in {("job.retry_base_ms", high + 1), ("job.retry_max_ms", low - 1)}:
            assert "Lower the first, or raise the second" in said
        else:
            assert f"settings: {path} is " in said
            is_above_lease_bound = path in {"job.lease_ms", "job.overrun_ms"} and value == high + 1
            assert (f"Use at most {high:,}" if is_above_lease_bound else " to ") in said
        if abs(value) < 2**64:
            assert f"{value}" in said.replace(",", "")
    for value in (None, True, False, 5.0, "5", [], {}, 1e400, float("nan"), b"5"):
        assert f"{path} is " in refusal(nested(path, value))


def test_the_message_has_path_value_and_bounds() -> None:
    # contract: M1
    assert refusal({"job": {"lease_ms": 99}}) == (
        "settings: job.lease_ms is 99, but it must be a whole number from 100 to 172,800,000."
    )
    assert refusal({"job": {"lease_ms": None}}).startswith("settings: job.lease_ms is null, ")
    assert refusal({"job": {"lease_ms": True}}).startswith("settings: job.lease_ms is true, ")
    assert refusal({"job": {"lease_ms": "60"}}).startswith('settings: job.lease_ms is "60", ')


def test_the_base_must_not_exceed_the_cap() -> None:
    # contract: M2
    assert Settings.load({"job": {"retry_base_ms": 7, "retry_max_ms": 7}}).job.backoff == Backoff(0.007, 0.007)
    assert Settings.load({"job": {"retry_base_ms": 86_400_000, "retry_max_ms": 86_400_000}})
    said = refusal({"job": {"retry_base_ms": 8, "retry_max_ms": 7}})
    assert "job.retry_base_ms is 8" in said
    assert "job.retry_max_ms (7)" in said


@pytest.mark.parametrize(
    ("path", "good", "bad"),
    [
        ("database.default.auto_migrate", (True, False), (0, 1, "true", None)),
        ("database.default.pooler", ("transaction",), ("session", "", None, True)),
        ("database.default.writers", ("one",), ("all", "", None, 1)),
        ("runtime.mode", ("api", "worker", "all"), ("ALL", "", "both", None, 1, [])),
        ("http.app", ("a.b:c",), ("", " ", None, 5)),
        ("http.host", ("::1", "localhost"), ("", None, 5, "x" * 256)),
        ("retention.overrides.rowlock_job", ("14d", "nonsense", ""), (14, None, {})),
    ],
)
def test_enum_and_boolean_settings(path: str, good: tuple[object, ...], bad: tuple[object, ...]) -> None:
    # contract: M1, N5
    for value in good:
        assert look(Settings.load(nested(path, value)), path) == value
    for value in bad:
        assert path in refusal(nested(path, value))


@pytest.mark.parametrize("path", ["database", "database.default", "runtime", "http", "health", "job", "job.queues"])
@pytest.mark.parametrize("value", [None, [], "S3CR3T://", 5, True])
def test_a_section_is_an_object(path: str, value: object) -> None:
    # contract: M1
    said = refusal(nested(path, value))
    assert f"{path} is " in said
    assert "an object" in said
    assert "S3CR3T" not in said


@pytest.mark.parametrize("value", [[], 5, "", True, b"{}"])
def test_the_root_is_an_object(value: object, tmp_path: Path) -> None:
    # contract: M1
    if not isinstance(value, bytes | str):
        file = tmp_path / "s.json"
        file.write_text(json.dumps(value))
        assert "an object" in refusal(file)
    if not isinstance(value, str):
        assert "mapping" in refusal(value)


@pytest.mark.parametrize(
    ("path", "near"),
    [
        ("jobs", "job"),
        ("job.lease", "lease_ms"),
        ("job.queue", "queues"),
        ("database.default.uri", "url"),
        ("database.default.url.environ", "env"),
        ("runtime.shutdown", "shutdown_ms"),
        ("http.hosts", "host"),
        ("health.ports", "port"),
        ("retention.override", "overrides"),
    ],
)
def test_an_unknown_key_is_refused_with_its_path(path: str, near: str) -> None:
    # contract: M1
    said = refusal(nested(path, URL))
    assert f"no setting {path} " in said
    assert f"did you mean {near}?" in said
    assert "S3CR3T" not in said


def test_keys_are_strings() -> None:
    # contract: M1
    assert "keys are strings, not int" in refusal({"job": {"queues": {5: 1}}})
    assert "keys are strings, not int" in refusal({5: {}})


@pytest.mark.parametrize("queue", ["", "  ", "q" * 129, "ü" * 65, "a\0b", "\ud800"])
def test_a_queues_name_has_the_bounds_of_a_queue(queue: str) -> None:
    # contract: J1, M1
    assert "a name in job.queues" in refusal({"job": {"queues": {queue: 1}}})


def test_a_port_is_needed_to_serve_health() -> None:
    # contract: H1
    assert "health.port is missing" in refusal({"health": {"host": "0.0.0.0"}})


# --- queues and what was given ---------------------------------------------------------------------------------


def test_workers_of_a_queue() -> None:
    # contract: M2
    settings = Settings.load({"job": {"workers": 9, "queues": {"billing": 2}}})
    assert workers_for(settings, "billing") == 2
    assert workers_for(settings, "other") == 9


def test_explicit_settings_are_tracked() -> None:
    # contract: M1, M2
    settings = Settings.load(TOUR)
    for path in ("job", "job.queues", "job.queues.billing", "job.workers", "database.default.url", "health.port"):
        assert has_setting(settings, path)
    for path in ("job.queues.other", "job.overrun_ms", "job.sweep_ms", "database.reports", "nonsense"):
        assert not has_setting(settings, path)
    assert not has_setting(Settings.load(), "job")


def test_later_changes_of_the_object_do_not_matter() -> None:
    source = {"job": {"queues": {"billing": 2}}}
    settings = Settings.load(source)
    source["job"]["queues"]["billing"] = 0
    assert workers_for(settings, "billing") == 2


# --- the file --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "isn't valid JSON"),
        (b"{", "line 1, column 2"),
        (b'{"job": {},}', "isn't valid JSON"),
        (b"{} {}", "isn't valid JSON"),
        (b'{"job": {"workers": NaN}}', "NaN isn't a JSON number"),
        (b'{"job": {"workers": -Infinity}}', "-Infinity isn't a JSON number"),
        (b'{"job": ' * 100_000, "nested too deeply"),
        (b'{"job": {"workers": ' + b"9" * 5000 + b"}}", "isn't valid JSON"),
        (b"\xff\xfe", "isn't UTF-8"),
        (b'{"job": {"workers": 1, "workers": 2}}', "'workers' appears twice in the same object"),
        (b'{"job": {}, "job": {}}', "'job' appears twice in the same object"),
        (b'{"database": {"a": {"url": "S3CR3T", "url": "S3CR3T"}}}', "'url' appears twice in the same object"),
        (b'{"job": {"queues": {"a": 1, "b": 2, "a": 1}}}', "'a' appears twice in the same object"),
    ],
)
def test_an_invalid_file_gives_a_one_line_error(tmp_path: Path, content: bytes, says: str) -> None:
    # contract: M1
    file = tmp_path / "setting.json"
    file.write_bytes(content)
    said = refusal(file)
    assert says in said
    assert str(file) in said
    assert "\n" not in said
    assert "S3CR3T" not in said


def test_a_file_that_cannot_be_read(tmp_path: Path) -> None:
    # contract: M1
    assert "No such file" in refusal(tmp_path / "none.json")
    assert "Is a directory" in refusal(str(tmp_path))
    assert "can't be read" in refusal("a\0b")
    assert "settings must be a mapping or the path" in refusal(5)


# --- secrets ---------------------------------------------------------------------------------------------------


def resolve(value: object) -> str:
    url = Settings.load({"database": {"default": {"url": value}}}).database["default"].url
    assert url is not None
    return url.resolve()


def test_a_url_is_given_or_referred_to(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: M1
    file = tmp_path / "secret"
    file.write_text(f"{URL}\n")
    monkeypatch.setenv("SHOP_URL", URL)
    assert resolve(URL) == URL
    assert resolve({"env": "SHOP_URL"}) == URL
    assert resolve({"file": str(file)}) == URL
    file.write_bytes(f"{URL}\r\n".encode())
    assert resolve({"file": str(file)}) == URL


def test_a_reference_is_followed_when_it_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: M1
    monkeypatch.delenv("SHOP_URL", raising=False)
    file = tmp_path / "secret"
    source = {"a": {"url": {"env": "SHOP_URL"}}, "b": {"url": {"file": str(file)}}}
    database = Settings.load({"database": source}).database
    a, b = database["a"].url, database["b"].url
    assert a is not None
    assert b is not None
    with pytest.raises(SettingsError, match=r"database\.a\.url refers to the environment variable SHOP_URL.*not set"):
        a.resolve()
    with pytest.raises(SettingsError, match=r"database\.b\.url refers to the file .*secret.*No such file"):
        b.resolve()
    for content, says in ((b"\n", "empty"), (b"S3CR3T\xff", "UTF-8")):
        file.write_bytes(content)
        with pytest.raises(SettingsError, match=says) as caught:
            b.resolve()
        assert "S3CR3T" not in str(caught.value)
    monkeypatch.setenv("SHOP_URL", " ")
    with pytest.raises(SettingsError, match="empty"):
        a.resolve()
    monkeypatch.setenv("SHOP_URL", "first")
    assert a.resolve() == "first"
    monkeypatch.setenv("SHOP_URL", "second")
    assert a.resolve() == "second"


@pytest.mark.parametrize(
    "value",
    [
        "",
        " ",
        f"{URL}\n",
        "a\0b",
        "\ud800",
        None,
        5,
        True,
        [URL],
        {},
        {"env": "A", "file": "b"},
        {"env": URL},
        {"env": ""},
        {"env": "A B"},
        {"env": None},
        {"env": {"env": "S3CR3T"}},
        {"file": URL},
        {"file": ""},
        {"file": "a\0b"},
        {"file": 5},
    ],
)
def test_an_invalid_url_is_refused_without_showing_it(value: object) -> None:
    # contract: M1, S6
    said = refusal({"database": {"default": {"url": value}}})
    assert "database.default.url" in said
    assert "S3CR3T" not in said


@pytest.mark.parametrize(
    "source",
    [
        {"database": URL},
        {"database": {"default": URL}},
        {"database": {"url": URL}},
        {"database": {URL: {}}},
        {"database": {"default": {"pool": URL}}},
        {"database": {"default": {"pooler": "S3CR3T"}}},
        {"job": URL},
        {"job": {"lease_ms": URL}},
    ],
)
def test_a_url_in_the_wrong_place_is_not_shown(source: object) -> None:
    # contract: M1, S6
    assert "S3CR3T" not in refusal(source)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        (URL, "postgresql://app:***@db/shop"),
        ("mysql://u:S3CR3T@S3CR3T/#?@h:3306/db", "mysql://u:***@h:3306/db"),
        ("mysql://:S3CR3T@h/db", "mysql://:***@h/db"),
        ("mariadb://root@localhost/db?unix_socket=/run/x", "mariadb://root@localhost/db?unix_socket=/run/x"),
        ("postgresql:///db?user=u&password=S3CR3T&x=1", "postgresql:///db?user=u&password=***&x=1"),
        ("postgresql:///db?sslPassword=S3CR3T", "postgresql:///db?sslPassword=***"),
        ("sqlite:///newsroom.db", "sqlite:///newsroom.db"),
        ("host=db password=S3CR3T", "***"),
    ],
)
def test_a_url_is_shown_without_its_secrets(url: str, shown: str) -> None:
    # contract: M1, S6
    settings = Settings.load({"database": {"default": {"url": url}}})
    assert masked_url(url) == shown
    assert effective_values(settings)["database"]["default"]["url"] == shown
    for text in (repr(settings), str(settings), repr(settings.database), repr(settings.database["default"].url)):
        assert "S3CR3T" not in text
        assert shown in text


def test_effective_settings_can_be_loaded_again() -> None:
    # contract: M1
    for source in (TOUR, {}, {"job": {"overrun_ms": 5}}, {"database": {"default": {"pooler": "transaction"}}}):
        effective = effective_values(Settings.load(source))
        assert effective_values(Settings.load(json.loads(json.dumps(effective)))) == effective


def test_settings_can_be_sent_to_another_process() -> None:
    # contract: K1
    settings = Settings.load(TOUR)
    assert pickle.loads(pickle.dumps(settings)) == settings


leaves = st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=8))
keys = st.sampled_from(
    ["database", "job", "queues", "workers", "default", "url", "env", "file", "pool", "runtime", "mode", "x", ""]
)


@given(st.recursive(leaves, lambda inner: st.lists(inner, max_size=2) | st.dictionaries(keys, inner, max_size=3)))
def test_arbitrary_settings_load_or_raise_a_settings_error(source: object) -> None:
    # contract: M1
    if isinstance(source, str):
        return
    try:
        settings = Settings.load(source)
    except SettingsError:
        return
    assert 1 <= settings.job.workers <= 256


# --- the environment, durations and TOML -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "text", "value"),
    [
        ("web.port", "5000", 5000),
        ("job.queues.billing", "2", 2),
        ("job.lease_ms", "1500", 1500),
        ("job.lease_ms", "2m", 120_000),
        ("database.default.notify", "False", False),
        ("database.default.auto_migrate", "0", False),
        ("runtime.mode", "worker", "worker"),
        ("http.host", "0.0.0.0", "0.0.0.0"),
        ("retention.overrides.rowlock_job", "14d", "14d"),
    ],
)
def test_every_kind_of_setting_can_come_from_the_environment(
    monkeypatch: pytest.MonkeyPatch, path: str, text: str, value: object
) -> None:
    # contract: M1
    source = nested(path, {"env": "SHOP_VALUE"})
    assert f"{path} refers to the environment variable SHOP_VALUE, which is not set" in refusal(source)
    monkeypatch.setenv("SHOP_VALUE", text)
    assert look(Settings.load(source), path) == value


@pytest.mark.parametrize("path", ["job.workers", "runtime.mode", "database.default.notify", "database.default.pool"])
@pytest.mark.parametrize("text", ["S3CR3T", "", "null", "1.5", "99999"])
def test_a_bad_variable_is_named_and_not_shown(monkeypatch: pytest.MonkeyPatch, path: str, text: str) -> None:
    # contract: M1, S6
    monkeypatch.setenv("SHOP_VALUE", text)
    said = refusal(nested(path, {"env": "SHOP_VALUE"}))
    assert f"{path} is read from the environment variable SHOP_VALUE, but it must be" in said
    assert "S3CR3T" not in said


def test_a_toml_file_with_durations(tmp_path: Path) -> None:
    # contract: M1, M2
    file = tmp_path / "rowlock.toml"
    file.write_text('[job]\ntimeout_max_ms = "1d"\nlease_ms = "2d"\nqueues.billing = 2\n')
    job = Settings.load(file).job
    assert (job.timeout_max_ms, job.lease_ms, job.queues) == (86_400_000, 172_800_000, {"billing": 2})
    file.write_text(f"[database.default]\nurl = {URL}\n")
    assert "isn't valid TOML: Invalid value (at line 2" in refusal(file)
    assert "S3CR3T" not in refusal(file)
