"""The warning of Celery's settings that have no effect on Rowlock."""

from types import SimpleNamespace

import pytest
from celery import Celery
from celery.app.defaults import DEFAULTS
from kombu import Exchange, Queue

from rowlock import App
from rowlock.celery import attach
from rowlock.errors import DeclarationError


@pytest.fixture
def named(monkeypatch, caplog):
    """`named(settings)` returns the names in each warning."""

    def of(settings: dict[str, object], namespace: str | None = None) -> list[list[str]]:
        monkeypatch.setattr("celery._state.default_app", None)
        celery = Celery("shop", fixups=[], set_as_current=False)
        celery.config_from_object(SimpleNamespace(**settings), namespace=namespace)
        attach(celery, app := App("sqlite:///never.db"))
        app._check_start()
        app._check_start()
        assert "S3CR3T" not in caplog.text
        return [each.args[0].split(", ") for each in caplog.records if each.module == "settings"]

    return of


def test_common_settings_get_no_warning(named) -> None:
    # contract: Y6
    settings = {
        "broker_url": "redis://localhost",
        "broker_connection_retry_on_startup": True,
        "broker_connection_max_retries": None,
        "broker_transport_options": {"visibility_timeout": 60, "queue_order_strategy": "round_robin"},
        "task_acks_late": True,
        "task_queues": [Queue("a", max_priority=9), Queue("b", Exchange("b", "topic"), "b.#")],
        "task_queue_max_priority": 5,
        "task_routes": {"x": "a"},
        "worker_prefetch_multiplier": 1,
        "worker_pool_restarts": False,  # the default
        "result_expires": 60,
    }
    assert named(settings) == []


def test_one_warning_names_all_other_settings(named) -> None:
    # contract: Y6
    queues = [
        Queue("a", queue_arguments={"x-dead-letter-exchange": "dead"}, max_length=5),
        Queue("b", Exchange("b", "x-delayed-message", arguments={"alternate-exchange": "c"})),
        Queue("c", consumer_arguments={"x-priority": 1}),
    ]
    settings = {
        "broker_connection_max_retries": 3,
        "broker_connection_retry_on_startup": False,
        "broker_transport_options": {"queue_order_strategy": "priority", "predefined_queues": {"key": "S3CR3T"}},
        "task_publish_retry_policy": {"max_retries": 50},
        "task_queues": queues,
        "worker_pool_restarts": True,
    }
    of_queues = ("alternate-exchange", "consumer_arguments", "exchange", "max_length", "x-dead-letter-exchange")
    assert named(settings) == [
        [
            "broker_connection_max_retries",
            "broker_connection_retry_on_startup",
            "broker_transport_options.predefined_queues",
            "broker_transport_options.queue_order_strategy",
            "task_publish_retry_policy",
            *(f"task_queues.{name}" for name in of_queues),
            "worker_pool_restarts",
        ]
    ]


@pytest.mark.parametrize("options", [{"message_ttl": 0}, {"queue_arguments": {"x-message-ttl": 500}}])
def test_a_queues_time_to_live_is_refused(named, options: dict[str, object]) -> None:
    # contract: Y6
    with pytest.raises(DeclarationError, match=r"'codes' has a time to live.*set `expires`"):
        named({"task_queues": [Queue("celery"), Queue("codes", **options)]})


def test_a_single_active_consumer_is_refused_unless_it_is_off(named) -> None:
    # contract: Y6
    assert named({"task_queues": [Queue("celery", queue_arguments={"x-single-active-consumer": False})]}) == []
    with pytest.raises(DeclarationError, match=r"'ledger' has x-single-active-consumer.*set one lock"):
        named({"task_queues": [Queue("celery"), Queue("ledger", queue_arguments={"x-single-active-consumer": True})]})


@pytest.mark.parametrize(
    ("name", "namespace"), [("CELERY_WORKER_POOL_RESTARTS", "CELERY"), ("CELERYD_POOL_RESTARTS", None)]
)
def test_djangos_and_the_old_names_count(named, name: str, namespace: str | None) -> None:
    # contract: Y6
    assert named({name: True}, namespace) == [["worker_pool_restarts"]]


def test_a_setting_of_a_later_celery_is_named(named, monkeypatch) -> None:
    # contract: Y6
    monkeypatch.setitem(DEFAULTS, "worker_fair_queues", None)
    assert named({"worker_fair_queues": True}) == [["worker_fair_queues"]]


@pytest.mark.parametrize("setting", ["worker_send_task_events", "task_send_sent_event"])
@pytest.mark.parametrize("event_broker", [None, "memory://"])
def test_events_without_a_broker_get_a_warning(monkeypatch, caplog, setting: str, event_broker: str | None) -> None:
    # contract: Y12
    monkeypatch.setattr("celery._state.default_app", None)
    celery = Celery("shop", fixups=[], set_as_current=False, **{setting: True})
    attach(celery, app := App("sqlite:///never.db"), event_broker=event_broker)
    app.check()
    assert ("event_broker" in caplog.text) == (event_broker is None)
