"""The fixed list of features. The application passes it to the core, which calls their hooks in this order."""

from rowlock.features.batches.feature import BatchesFeature
from rowlock.features.debounce.feature import DebounceFeature
from rowlock.features.progress.feature import ProgressFeature
from rowlock.features.queue_tables.feature import QueueTablesFeature
from rowlock.features.results.feature import ResultsFeature
from rowlock.features.retention.feature import RetentionFeature
from rowlock.features.schedules.feature import SchedulesFeature
from rowlock.features.steps.feature import StepsFeature
from rowlock.store.feature import StoreFeature

FEATURES: tuple[StoreFeature, ...] = (
    ResultsFeature(),
    ProgressFeature(),
    SchedulesFeature(),
    StepsFeature(),
    DebounceFeature(),
    BatchesFeature(),
    RetentionFeature(),
    QueueTablesFeature(),
)
