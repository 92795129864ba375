"""Names the settings of Celery that the adapter doesn't know to work. So a setting of a later Celery is named, too."""

from collections.abc import Iterator
from typing import Any

from celery.app.defaults import DEFAULTS

from rowlock.adapters import log

_BY_GROUP = {
    # Most of these say how to reach the old broker. `event_broker` and `rowlock celery move` still use some.
    "broker_": """url host port user password vhost transport transport_options use_ssl login_method failover_strategy
        heartbeat heartbeat_checkrate pool_limit pool_acquire_timeout connection_timeout channel_error_retry
        connection_retry_on_startup=True connection_max_retries=None connection_max_retries=0
        native_delayed_delivery_queue_type""",
    "broker_transport_options.": """visibility_timeout priority_steps sep queue_order_strategy=round_robin
        global_keyprefix fanout_prefix fanout_patterns master_name sentinel_kwargs max_connections confirm_publish
        socket_timeout socket_connect_timeout socket_keepalive socket_keepalive_options retry_on_timeout
        health_check_interval polling_interval""",
    "task_": """acks_late acks_on_failure acks_on_timeout acks_on_failure_or_timeout reject_on_worker_lost
        retry_on_worker_lost always_eager eager_propagates store_eager_result annotations compression serializer
        protocol ignore_result store_errors_even_if_ignored track_started send_sent_event remote_tracebacks
        repr_maxlevels time_limit soft_time_limit allow_error_cb_on_chord_header publish_retry queues routes
        create_missing_queues create_missing_queue_type create_missing_queue_exchange_type default_queue
        default_queue_type default_exchange default_exchange_type default_routing_key default_delivery_mode
        default_priority default_rate_limit inherit_parent_priority queue_max_priority""",
    "task_queues.": """name alias routing_key bindings durable no_declare max_priority queue_arguments x-max-priority
        x-queue-type message_ttl x-message-ttl x-single-active-consumer exchange=direct exchange=topic""",
    "worker_": """pool pool_putlocks concurrency autoscaler consumer timer timer_precision direct lost_wait state_db
        max_tasks_per_child max_memory_per_child proc_alive_timeout soft_shutdown_timeout enable_soft_shutdown_on_idle
        prefetch_multiplier disable_prefetch enable_prefetch_count_reduction eta_task_limit detect_quorum_queues
        disable_rate_limits deduplicate_successful_tasks cancel_long_running_tasks_on_connection_loss
        enable_remote_control send_task_events hijack_root_logger log_color log_format log_datefmt task_log_format
        task_log_datefmt redirect_stdouts redirect_stdouts_level""",
}
ACCEPTED = frozenset(group + name for group, names in _BY_GROUP.items() for name in names.split())
"""The settings that work, are harmless, or are refused by `checks`. With `=`, only that value is."""


def warn_of_ignored(celery: Any) -> None:
    """Log one warning with the other settings that the program has. It has no values, because they can be secret."""
    names = {name for name, value in _given(celery) if ACCEPTED.isdisjoint((name, f"{name}={value}"))}
    if names:
        log.warning(
            "Rowlock is Celery's broker, and ignores or doesn't support these settings: %s. Remove them, and see "
            '"Settings" in the guide "Coming from Celery".',
            ", ".join(sorted(names)),
        )


def _given(celery: Any) -> Iterator[tuple[str, object]]:
    conf = celery.conf
    for name, default in DEFAULTS.items():
        if name.startswith(tuple(_BY_GROUP)) and conf.get(name) != default:
            yield name, conf.get(name)
    for name, value in (conf.broker_transport_options or {}).items():
        yield f"broker_transport_options.{name}", value
    for queue in celery.amqp.queues.values():
        options = {**queue.as_dict(), **(queue.queue_arguments or {}), **(queue.exchange.arguments or {})}
        options["exchange"] = queue.exchange.type
        yield from ((f"task_queues.{name}", value) for name, value in options.items() if value)
