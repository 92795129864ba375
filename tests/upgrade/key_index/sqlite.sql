CREATE TABLE rowlock_job (
  id integer PRIMARY KEY AUTOINCREMENT,
  "job" text NOT NULL,
  "fingerprint" text NOT NULL,
  "payload" text NOT NULL,
  "key" text,
  "queue" text NOT NULL DEFAULT 'default',
  "priority" integer NOT NULL DEFAULT 100 CHECK (typeof("priority") IN ('integer', 'null')),
  "state" text NOT NULL DEFAULT 'pending' CHECK (typeof("state") IN ('text', 'null')),
  "run_at" text DEFAULT (strftime('%Y-%m-%d %H:%M:%f', 'now') || '000') CONSTRAINT run_at_is_time CHECK (run_at IS NULL OR run_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND run_at >= '0001' AND substr(run_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(run_at, 1, 19), '+0 days')),
  "attempt" integer NOT NULL DEFAULT 0 CHECK (typeof("attempt") IN ('integer', 'null')),
  "max_attempts" integer NOT NULL CHECK (typeof("max_attempts") IN ('integer', 'null')),
  "timeout_ms" integer NOT NULL CHECK (typeof("timeout_ms") IN ('integer', 'null')),
  "headers" text,
  "token" text CHECK (typeof("token") IN ('text', 'null')),
  "lease_expires_at" text CONSTRAINT lease_expires_at_is_time CHECK (lease_expires_at IS NULL OR lease_expires_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND lease_expires_at >= '0001' AND substr(lease_expires_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(lease_expires_at, 1, 19), '+0 days')),
  "claimed_by" text CHECK (typeof("claimed_by") IN ('text', 'null')),
  "error_category" text CHECK (typeof("error_category") IN ('text', 'null')),
  "error_class" text,
  "error_summary" text CHECK (typeof("error_summary") IN ('text', 'null')),
  "created_at" text NOT NULL DEFAULT (strftime('%Y-%m-%d %H:%M:%f', 'now') || '000') CONSTRAINT created_at_is_time CHECK (created_at IS NULL OR created_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND created_at >= '0001' AND substr(created_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(created_at, 1, 19), '+0 days')),
  "claimed_at" text CONSTRAINT claimed_at_is_time CHECK (claimed_at IS NULL OR claimed_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND claimed_at >= '0001' AND substr(claimed_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(claimed_at, 1, 19), '+0 days')),
  "finished_at" text CONSTRAINT finished_at_is_time CHECK (finished_at IS NULL OR finished_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND finished_at >= '0001' AND substr(finished_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(finished_at, 1, 19), '+0 days')),
  "handed_back" integer NOT NULL DEFAULT 0 CHECK (typeof("handed_back") IN ('integer', 'null')),
  "lock_name" text CHECK (typeof("lock_name") IN ('text', 'null')),
  "limit_name" text CHECK (typeof("limit_name") IN ('text', 'null')),
  "wait_key" text NOT NULL DEFAULT '' CHECK (typeof("wait_key") IN ('text', 'null')),
  "expires_at" text CONSTRAINT expires_at_is_time CHECK (expires_at IS NULL OR expires_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND expires_at >= '0001' AND substr(expires_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(expires_at, 1, 19), '+0 days')),
  "hold" text CHECK (typeof("hold") IN ('text', 'null')),
  "suspicion" integer NOT NULL DEFAULT 0 CHECK (typeof("suspicion") IN ('integer', 'null')),
  "checkpoint_at" text CONSTRAINT checkpoint_at_is_time CHECK (checkpoint_at IS NULL OR checkpoint_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND checkpoint_at >= '0001' AND substr(checkpoint_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(checkpoint_at, 1, 19), '+0 days')),
  "compensation" text CHECK (typeof("compensation") IN ('text', 'null')),
  "nonce" text CHECK (typeof("nonce") IN ('text', 'null')),
  "batch_id" integer CHECK (typeof("batch_id") IN ('integer', 'null')),
  "run_number" integer CHECK (typeof("run_number") IN ('integer', 'null')),
  "continued_at" text CONSTRAINT continued_at_is_time CHECK (continued_at IS NULL OR continued_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND continued_at >= '0001' AND substr(continued_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(continued_at, 1, 19), '+0 days')),
  "ordered" integer CHECK (typeof("ordered") IN ('integer', 'null')),
  "in_shutdown" integer CHECK (typeof("in_shutdown") IN ('integer', 'null')),
  CONSTRAINT rowlock_job_state CHECK (state IN ('pending', 'running', 'succeeded', 'dead', 'blocked', 'cancelled')),
  CONSTRAINT rowlock_job_lease CHECK (state <> 'running' OR lease_expires_at IS NOT NULL),
  CONSTRAINT rowlock_job_finished CHECK ((finished_at IS NULL) = (state IN ('pending', 'running'))),
  CONSTRAINT rowlock_job_hold CHECK ((hold IS NULL AND wait_key <> 'held' AND run_at IS NOT NULL) OR (hold IS NOT NULL AND state = 'pending' AND wait_key = 'held' AND (run_at IS NULL OR hold NOT IN ('children', 'compensation')) AND (hold NOT IN ('debounce', 'debounce_again') OR (run_at IS NOT NULL AND compensation IS NULL)))),
  CONSTRAINT rowlock_job_compensating CHECK ((coalesce(hold, '') = 'compensation') = (coalesce(compensation, '') = 'running' AND state <> 'dead')),
  CONSTRAINT rowlock_job_compensation CHECK (compensation IS NULL OR ((compensation <> 'dropped' OR state <> 'succeeded') AND (compensation <> 'done' OR state IN ('dead', 'cancelled')) AND (compensation NOT IN ('outstanding', 'past_point', 'running') OR (state NOT IN ('succeeded', 'cancelled') AND (expires_at IS NULL OR (compensation = 'outstanding' AND checkpoint_at IS NOT NULL))))))
);

CREATE TABLE rowlock_attempt (
  id integer PRIMARY KEY AUTOINCREMENT,
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "attempt" integer NOT NULL CHECK (typeof("attempt") IN ('integer', 'null')),
  "token" text CHECK (typeof("token") IN ('text', 'null')),
  "worker" text CHECK (typeof("worker") IN ('text', 'null')),
  "started_at" text CONSTRAINT started_at_is_time CHECK (started_at IS NULL OR started_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND started_at >= '0001' AND substr(started_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(started_at, 1, 19), '+0 days')),
  "ended_at" text NOT NULL CONSTRAINT ended_at_is_time CHECK (ended_at IS NULL OR ended_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND ended_at >= '0001' AND substr(ended_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(ended_at, 1, 19), '+0 days')),
  "outcome" text NOT NULL CHECK (typeof("outcome") IN ('text', 'null')),
  "error_category" text CHECK (typeof("error_category") IN ('text', 'null')),
  "error_class" text CHECK (typeof("error_class") IN ('text', 'null')),
  "error_location" text CHECK (typeof("error_location") IN ('text', 'null')),
  "error_text" text CHECK (typeof("error_text") IN ('text', 'null')),
  "run_ended_at" text CONSTRAINT run_ended_at_is_time CHECK (run_ended_at IS NULL OR run_ended_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND run_ended_at >= '0001' AND substr(run_ended_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(run_ended_at, 1, 19), '+0 days'))
);

CREATE TABLE rowlock_result (
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "value" text NOT NULL CHECK (typeof("value") IN ('text', 'null')),
  "expires_at" text NOT NULL CONSTRAINT expires_at_is_time CHECK (expires_at IS NULL OR expires_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND expires_at >= '0001' AND substr(expires_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(expires_at, 1, 19), '+0 days')),
  PRIMARY KEY (job_id)
);

CREATE TABLE rowlock_progress (
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "token" text NOT NULL CHECK (typeof("token") IN ('text', 'null')),
  "done" integer NOT NULL CHECK (typeof("done") IN ('integer', 'null')),
  "total" integer CHECK (typeof("total") IN ('integer', 'null')),
  "note" text CHECK (typeof("note") IN ('text', 'null')),
  "updated_at" text NOT NULL CONSTRAINT updated_at_is_time CHECK (updated_at IS NULL OR updated_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND updated_at >= '0001' AND substr(updated_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(updated_at, 1, 19), '+0 days')),
  PRIMARY KEY (job_id)
);

CREATE TABLE rowlock_batch (
  id integer PRIMARY KEY AUTOINCREMENT,
  "job" text NOT NULL CHECK (typeof("job") IN ('text', 'null')),
  "request" text NOT NULL CHECK (typeof("request") IN ('text', 'null')),
  "waits_for_id" integer CHECK (typeof("waits_for_id") IN ('integer', 'null')),
  "created_at" text NOT NULL CONSTRAINT created_at_is_time CHECK (created_at IS NULL OR created_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND created_at >= '0001' AND substr(created_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(created_at, 1, 19), '+0 days')),
  "ended_at" text CONSTRAINT ended_at_is_time CHECK (ended_at IS NULL OR ended_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND ended_at >= '0001' AND substr(ended_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(ended_at, 1, 19), '+0 days')),
  "succeeded" integer CHECK (typeof("succeeded") IN ('integer', 'null')),
  "dead" integer CHECK (typeof("dead") IN ('integer', 'null')),
  "cancelled" integer CHECK (typeof("cancelled") IN ('integer', 'null')),
  "purged" integer CHECK (typeof("purged") IN ('integer', 'null')),
  "job_id" integer CHECK (typeof("job_id") IN ('integer', 'null')),
  "parent_id" integer CHECK (typeof("parent_id") IN ('integer', 'null'))
);

CREATE TABLE rowlock_batch_job (
  "batch_id" integer NOT NULL CHECK (typeof("batch_id") IN ('integer', 'null')),
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "outcome" text CHECK (typeof("outcome") IN ('text', 'null')),
  "added_by_id" integer CHECK (typeof("added_by_id") IN ('integer', 'null')),
  PRIMARY KEY (batch_id, job_id)
) WITHOUT ROWID;

CREATE TABLE rowlock_step (
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "kind" text NOT NULL CHECK (typeof("kind") IN ('text', 'null')),
  "number" integer NOT NULL CHECK (typeof("number") IN ('integer', 'null')),
  "in_order" integer NOT NULL DEFAULT 0 CHECK (typeof("in_order") IN ('integer', 'null')),
  "status" text NOT NULL CHECK (typeof("status") IN ('text', 'null')),
  "value" text NOT NULL CHECK (typeof("value") IN ('text', 'null')),
  "signal_name" text CHECK (typeof("signal_name") IN ('text', 'null')),
  "batch_id" integer CHECK (typeof("batch_id") IN ('integer', 'null')),
  "until" text CONSTRAINT until_is_time CHECK (until IS NULL OR until GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND until >= '0001' AND substr(until, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(until, 1, 19), '+0 days')),
  "replayed_at" text CONSTRAINT replayed_at_is_time CHECK (replayed_at IS NULL OR replayed_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND replayed_at >= '0001' AND substr(replayed_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(replayed_at, 1, 19), '+0 days')),
  "started_at" text NOT NULL CONSTRAINT started_at_is_time CHECK (started_at IS NULL OR started_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND started_at >= '0001' AND substr(started_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(started_at, 1, 19), '+0 days')),
  "saved_at" text NOT NULL CONSTRAINT saved_at_is_time CHECK (saved_at IS NULL OR saved_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND saved_at >= '0001' AND substr(saved_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(saved_at, 1, 19), '+0 days')),
  "digests" text CHECK (typeof("digests") IN ('text', 'null')),
  "in_branch" integer CHECK (typeof("in_branch") IN ('integer', 'null')),
  "result_type" text CHECK (typeof("result_type") IN ('text', 'null')),
  PRIMARY KEY (job_id, name, kind)
) WITHOUT ROWID;

CREATE TABLE rowlock_signal (
  id integer PRIMARY KEY AUTOINCREMENT,
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "status" text NOT NULL CHECK (typeof("status") IN ('text', 'null')),
  "dedupe" text CHECK (typeof("dedupe") IN ('text', 'null')),
  "value" text NOT NULL CHECK (typeof("value") IN ('text', 'null')),
  "sent_at" text NOT NULL CONSTRAINT sent_at_is_time CHECK (sent_at IS NULL OR sent_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND sent_at >= '0001' AND substr(sent_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(sent_at, 1, 19), '+0 days')),
  "run_number" integer CHECK (typeof("run_number") IN ('integer', 'null'))
);

CREATE TABLE rowlock_debounce (
  id integer PRIMARY KEY AUTOINCREMENT,
  "key_hash" text NOT NULL CHECK (typeof("key_hash") IN ('text', 'null')),
  "job_names" text NOT NULL CHECK (typeof("job_names") IN ('text', 'null')),
  "status" text NOT NULL CHECK (typeof("status") IN ('text', 'null')),
  "nonce" text NOT NULL CHECK (typeof("nonce") IN ('text', 'null')),
  "request" text CHECK (typeof("request") IN ('text', 'null')),
  "job_id" integer CHECK (typeof("job_id") IN ('integer', 'null')),
  "waits_for_id" integer CHECK (typeof("waits_for_id") IN ('integer', 'null')),
  "created_at" text NOT NULL CONSTRAINT created_at_is_time CHECK (created_at IS NULL OR created_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND created_at >= '0001' AND substr(created_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(created_at, 1, 19), '+0 days')),
  "check_at" text CONSTRAINT check_at_is_time CHECK (check_at IS NULL OR check_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND check_at >= '0001' AND substr(check_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(check_at, 1, 19), '+0 days'))
);

CREATE TABLE rowlock_history (
  "id" integer NOT NULL CHECK (typeof("id") IN ('integer', 'null')),
  "at" text NOT NULL CONSTRAINT at_is_time CHECK (at IS NULL OR at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND at >= '0001' AND substr(at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(at, 1, 19), '+0 days')),
  "minutes" integer NOT NULL CHECK (typeof("minutes") IN ('integer', 'null')),
  "expires_at" text NOT NULL CONSTRAINT expires_at_is_time CHECK (expires_at IS NULL OR expires_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND expires_at >= '0001' AND substr(expires_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(expires_at, 1, 19), '+0 days')),
  "queue" text NOT NULL CHECK (typeof("queue") IN ('text', 'null')),
  "job" text NOT NULL CHECK (typeof("job") IN ('text', 'null')),
  "succeeded" integer NOT NULL CHECK (typeof("succeeded") IN ('integer', 'null')),
  "failed" integer NOT NULL CHECK (typeof("failed") IN ('integer', 'null')),
  "runs" integer NOT NULL CHECK (typeof("runs") IN ('integer', 'null')),
  "run_us" integer NOT NULL CHECK (typeof("run_us") IN ('integer', 'null')),
  "claims" integer NOT NULL CHECK (typeof("claims") IN ('integer', 'null')),
  "wait_ms" integer NOT NULL CHECK (typeof("wait_ms") IN ('integer', 'null')),
  "run_0" integer NOT NULL CHECK (typeof("run_0") IN ('integer', 'null')),
  "run_1" integer NOT NULL CHECK (typeof("run_1") IN ('integer', 'null')),
  "run_2" integer NOT NULL CHECK (typeof("run_2") IN ('integer', 'null')),
  "run_3" integer NOT NULL CHECK (typeof("run_3") IN ('integer', 'null')),
  "run_4" integer NOT NULL CHECK (typeof("run_4") IN ('integer', 'null')),
  "run_5" integer NOT NULL CHECK (typeof("run_5") IN ('integer', 'null')),
  "run_6" integer NOT NULL CHECK (typeof("run_6") IN ('integer', 'null')),
  "run_7" integer NOT NULL CHECK (typeof("run_7") IN ('integer', 'null')),
  "run_8" integer NOT NULL CHECK (typeof("run_8") IN ('integer', 'null')),
  "run_9" integer NOT NULL CHECK (typeof("run_9") IN ('integer', 'null')),
  "run_10" integer NOT NULL CHECK (typeof("run_10") IN ('integer', 'null')),
  "run_11" integer NOT NULL CHECK (typeof("run_11") IN ('integer', 'null')),
  "run_12" integer NOT NULL CHECK (typeof("run_12") IN ('integer', 'null')),
  "run_13" integer NOT NULL CHECK (typeof("run_13") IN ('integer', 'null')),
  "run_14" integer NOT NULL CHECK (typeof("run_14") IN ('integer', 'null')),
  "run_15" integer NOT NULL CHECK (typeof("run_15") IN ('integer', 'null')),
  "run_16" integer NOT NULL CHECK (typeof("run_16") IN ('integer', 'null')),
  "run_17" integer NOT NULL CHECK (typeof("run_17") IN ('integer', 'null')),
  "run_18" integer NOT NULL CHECK (typeof("run_18") IN ('integer', 'null')),
  "run_19" integer NOT NULL CHECK (typeof("run_19") IN ('integer', 'null')),
  "run_20" integer NOT NULL CHECK (typeof("run_20") IN ('integer', 'null')),
  "run_21" integer NOT NULL CHECK (typeof("run_21") IN ('integer', 'null')),
  "run_22" integer NOT NULL CHECK (typeof("run_22") IN ('integer', 'null')),
  "run_23" integer NOT NULL CHECK (typeof("run_23") IN ('integer', 'null')),
  "run_24" integer NOT NULL CHECK (typeof("run_24") IN ('integer', 'null')),
  "run_25" integer NOT NULL CHECK (typeof("run_25") IN ('integer', 'null')),
  "run_26" integer NOT NULL CHECK (typeof("run_26") IN ('integer', 'null')),
  "run_27" integer NOT NULL CHECK (typeof("run_27") IN ('integer', 'null')),
  "wait_0" integer NOT NULL CHECK (typeof("wait_0") IN ('integer', 'null')),
  "wait_1" integer NOT NULL CHECK (typeof("wait_1") IN ('integer', 'null')),
  "wait_2" integer NOT NULL CHECK (typeof("wait_2") IN ('integer', 'null')),
  "wait_3" integer NOT NULL CHECK (typeof("wait_3") IN ('integer', 'null')),
  "wait_4" integer NOT NULL CHECK (typeof("wait_4") IN ('integer', 'null')),
  "wait_5" integer NOT NULL CHECK (typeof("wait_5") IN ('integer', 'null')),
  "wait_6" integer NOT NULL CHECK (typeof("wait_6") IN ('integer', 'null')),
  "wait_7" integer NOT NULL CHECK (typeof("wait_7") IN ('integer', 'null')),
  "wait_8" integer NOT NULL CHECK (typeof("wait_8") IN ('integer', 'null')),
  "wait_9" integer NOT NULL CHECK (typeof("wait_9") IN ('integer', 'null')),
  "wait_10" integer NOT NULL CHECK (typeof("wait_10") IN ('integer', 'null')),
  "wait_11" integer NOT NULL CHECK (typeof("wait_11") IN ('integer', 'null')),
  "wait_12" integer NOT NULL CHECK (typeof("wait_12") IN ('integer', 'null')),
  "wait_13" integer NOT NULL CHECK (typeof("wait_13") IN ('integer', 'null')),
  "wait_14" integer NOT NULL CHECK (typeof("wait_14") IN ('integer', 'null')),
  "wait_15" integer NOT NULL CHECK (typeof("wait_15") IN ('integer', 'null')),
  "wait_16" integer NOT NULL CHECK (typeof("wait_16") IN ('integer', 'null')),
  "wait_17" integer NOT NULL CHECK (typeof("wait_17") IN ('integer', 'null')),
  "wait_18" integer NOT NULL CHECK (typeof("wait_18") IN ('integer', 'null')),
  "wait_19" integer NOT NULL CHECK (typeof("wait_19") IN ('integer', 'null')),
  "wait_20" integer NOT NULL CHECK (typeof("wait_20") IN ('integer', 'null')),
  "wait_21" integer NOT NULL CHECK (typeof("wait_21") IN ('integer', 'null')),
  "wait_22" integer NOT NULL CHECK (typeof("wait_22") IN ('integer', 'null')),
  "wait_23" integer NOT NULL CHECK (typeof("wait_23") IN ('integer', 'null')),
  "wait_24" integer NOT NULL CHECK (typeof("wait_24") IN ('integer', 'null')),
  "wait_25" integer NOT NULL CHECK (typeof("wait_25") IN ('integer', 'null')),
  "wait_26" integer NOT NULL CHECK (typeof("wait_26") IN ('integer', 'null')),
  "wait_27" integer NOT NULL CHECK (typeof("wait_27") IN ('integer', 'null')),
  PRIMARY KEY (id)
);

CREATE TABLE rowlock_meta (
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "value" text NOT NULL CHECK (typeof("value") IN ('text', 'null')),
  PRIMARY KEY (name)
);

CREATE TABLE rowlock_worker (
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "pid_namespace" text NOT NULL CHECK (typeof("pid_namespace") IN ('text', 'null')),
  "version" text NOT NULL CHECK (typeof("version") IN ('text', 'null')),
  "command" text CHECK (typeof("command") IN ('text', 'null')),
  "node" text CHECK (typeof("node") IN ('text', 'null')),
  "queues" text NOT NULL CHECK (typeof("queues") IN ('text', 'null')),
  "tenants" text CHECK (typeof("tenants") IN ('text', 'null')),
  "hung" text CHECK (typeof("hung") IN ('text', 'null')),
  "started_at" text NOT NULL CONSTRAINT started_at_is_time CHECK (started_at IS NULL OR started_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND started_at >= '0001' AND substr(started_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(started_at, 1, 19), '+0 days')),
  "seen_at" text NOT NULL CONSTRAINT seen_at_is_time CHECK (seen_at IS NULL OR seen_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND seen_at >= '0001' AND substr(seen_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(seen_at, 1, 19), '+0 days')),
  "ended_at" text CONSTRAINT ended_at_is_time CHECK (ended_at IS NULL OR ended_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND ended_at >= '0001' AND substr(ended_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(ended_at, 1, 19), '+0 days')),
  "running_rows" text CHECK (typeof("running_rows") IN ('text', 'null')),
  PRIMARY KEY (name)
);

CREATE TABLE rowlock_known_job (
  "pair" text NOT NULL CHECK (typeof("pair") IN ('text', 'null')),
  "job" text NOT NULL CHECK (typeof("job") IN ('text', 'null')),
  "fingerprint" text NOT NULL CHECK (typeof("fingerprint") IN ('text', 'null')),
  "announced_at" text NOT NULL CONSTRAINT announced_at_is_time CHECK (announced_at IS NULL OR announced_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND announced_at >= '0001' AND substr(announced_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(announced_at, 1, 19), '+0 days')),
  PRIMARY KEY (pair)
);

CREATE TABLE rowlock_payload_schema (
  "fingerprint" text NOT NULL CHECK (typeof("fingerprint") IN ('text', 'null')),
  "definition" text NOT NULL CHECK (typeof("definition") IN ('text', 'null')),
  PRIMARY KEY (fingerprint)
);

CREATE TABLE rowlock_version_set (
  "set_id" text NOT NULL CHECK (typeof("set_id") IN ('text', 'null')),
  "job" text NOT NULL CHECK (typeof("job") IN ('text', 'null')),
  "fingerprint" text NOT NULL CHECK (typeof("fingerprint") IN ('text', 'null')),
  "lease_ms" integer NOT NULL CHECK (typeof("lease_ms") IN ('integer', 'null')),
  "stored_at" text NOT NULL CONSTRAINT stored_at_is_time CHECK (stored_at IS NULL OR stored_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND stored_at >= '0001' AND substr(stored_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(stored_at, 1, 19), '+0 days')),
  PRIMARY KEY (set_id, job, fingerprint)
) WITHOUT ROWID;

CREATE TABLE rowlock_cancel (
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null')),
  "asked_at" text NOT NULL CONSTRAINT asked_at_is_time CHECK (asked_at IS NULL OR asked_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND asked_at >= '0001' AND substr(asked_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(asked_at, 1, 19), '+0 days')),
  "asked_by" text CHECK (typeof("asked_by") IN ('text', 'null')),
  "forced" integer NOT NULL DEFAULT 0 CHECK (typeof("forced") IN ('integer', 'null')),
  PRIMARY KEY (job_id)
);

CREATE TABLE rowlock_follow_up (
  id integer PRIMARY KEY AUTOINCREMENT,
  "job_id" integer NOT NULL CHECK (typeof("job_id") IN ('integer', 'null'))
);

CREATE TABLE rowlock_schedule (
  "id" text NOT NULL CHECK (typeof("id") IN ('text', 'null')),
  "name" text NOT NULL DEFAULT '' CHECK (typeof("name") IN ('text', 'null')),
  "job" text NOT NULL DEFAULT '' CHECK (typeof("job") IN ('text', 'null')),
  "fingerprint" text NOT NULL DEFAULT '' CHECK (typeof("fingerprint") IN ('text', 'null')),
  "request" text NOT NULL CHECK (typeof("request") IN ('text', 'null')),
  "timing" text NOT NULL CHECK (typeof("timing") IN ('text', 'null')),
  "timing_hash" text NOT NULL DEFAULT '' CHECK (typeof("timing_hash") IN ('text', 'null')),
  "cursor_at" text NOT NULL CONSTRAINT cursor_at_is_time CHECK (cursor_at IS NULL OR cursor_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND cursor_at >= '0001' AND substr(cursor_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(cursor_at, 1, 19), '+0 days')),
  "next_at" text CONSTRAINT next_at_is_time CHECK (next_at IS NULL OR next_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND next_at >= '0001' AND substr(next_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(next_at, 1, 19), '+0 days')),
  "backlog" text NOT NULL CHECK (typeof("backlog") IN ('text', 'null')),
  "updated_at" text NOT NULL CONSTRAINT updated_at_is_time CHECK (updated_at IS NULL OR updated_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND updated_at >= '0001' AND substr(updated_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(updated_at, 1, 19), '+0 days')),
  "last_run_at" text CONSTRAINT last_run_at_is_time CHECK (last_run_at IS NULL OR last_run_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND last_run_at >= '0001' AND substr(last_run_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(last_run_at, 1, 19), '+0 days')),
  "max_job_id" integer CHECK (typeof("max_job_id") IN ('integer', 'null')),
  "recent_ids" text NOT NULL DEFAULT '' CHECK (typeof("recent_ids") IN ('text', 'null')),
  "skipped" integer NOT NULL DEFAULT 0 CHECK (typeof("skipped") IN ('integer', 'null')),
  "paused_at" text CONSTRAINT paused_at_is_time CHECK (paused_at IS NULL OR paused_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND paused_at >= '0001' AND substr(paused_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(paused_at, 1, 19), '+0 days')),
  "paused_by" text CHECK (typeof("paused_by") IN ('text', 'null')),
  "problem" text NOT NULL DEFAULT '' CHECK (typeof("problem") IN ('text', 'null')),
  PRIMARY KEY (id)
);

CREATE TABLE rowlock_scheduler (
  "id" text NOT NULL CHECK (typeof("id") IN ('text', 'null')),
  "versions" text NOT NULL CHECK (typeof("versions") IN ('text', 'null')),
  "seen_at" text NOT NULL CONSTRAINT seen_at_is_time CHECK (seen_at IS NULL OR seen_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND seen_at >= '0001' AND substr(seen_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(seen_at, 1, 19), '+0 days')),
  PRIMARY KEY (id)
);

CREATE TABLE rowlock_audit (
  id integer PRIMARY KEY AUTOINCREMENT,
  "at" text NOT NULL CONSTRAINT at_is_time CHECK (at IS NULL OR at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND at >= '0001' AND substr(at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(at, 1, 19), '+0 days')),
  "action" text NOT NULL CHECK (typeof("action") IN ('text', 'null')),
  "detail" text NOT NULL CHECK (typeof("detail") IN ('text', 'null')),
  "count" integer NOT NULL CHECK (typeof("count") IN ('integer', 'null')),
  "actor" text CHECK (typeof("actor") IN ('text', 'null'))
);

CREATE TABLE rowlock_login (
  "digest" text NOT NULL CHECK (typeof("digest") IN ('text', 'null')),
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "expires_at" text NOT NULL CONSTRAINT expires_at_is_time CHECK (expires_at IS NULL OR expires_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND expires_at >= '0001' AND substr(expires_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(expires_at, 1, 19), '+0 days')),
  PRIMARY KEY (digest)
);

CREATE TABLE rowlock_form (
  "digest" text NOT NULL CHECK (typeof("digest") IN ('text', 'null')),
  "sent_at" text NOT NULL CONSTRAINT sent_at_is_time CHECK (sent_at IS NULL OR sent_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND sent_at >= '0001' AND substr(sent_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(sent_at, 1, 19), '+0 days')),
  PRIMARY KEY (digest)
);

CREATE TABLE rowlock_pause (
  "queue" text NOT NULL CHECK (typeof("queue") IN ('text', 'null')),
  "paused_at" text NOT NULL CONSTRAINT paused_at_is_time CHECK (paused_at IS NULL OR paused_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND paused_at >= '0001' AND substr(paused_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(paused_at, 1, 19), '+0 days')),
  PRIMARY KEY (queue)
);

CREATE TABLE rowlock_sweep (
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "token" text CHECK (typeof("token") IN ('text', 'null')),
  "lease_expires_at" text CONSTRAINT lease_expires_at_is_time CHECK (lease_expires_at IS NULL OR lease_expires_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND lease_expires_at >= '0001' AND substr(lease_expires_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(lease_expires_at, 1, 19), '+0 days')),
  "next_at" text CONSTRAINT next_at_is_time CHECK (next_at IS NULL OR next_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND next_at >= '0001' AND substr(next_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(next_at, 1, 19), '+0 days')),
  "position" text CHECK (typeof("position") IN ('text', 'null')),
  "health" text CHECK (typeof("health") IN ('text', 'null')),
  PRIMARY KEY (name)
);

CREATE TABLE rowlock_row_start (
  "place" text NOT NULL CHECK (typeof("place") IN ('text', 'null')),
  "source" text NOT NULL CHECK (typeof("source") IN ('text', 'null')),
  "row_id" text NOT NULL CHECK (typeof("row_id") IN ('text', 'null')),
  "starts" integer NOT NULL CHECK (typeof("starts") IN ('integer', 'null')),
  "started_at" text NOT NULL CONSTRAINT started_at_is_time CHECK (started_at IS NULL OR started_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND started_at >= '0001' AND substr(started_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(started_at, 1, 19), '+0 days')),
  PRIMARY KEY (place)
);

CREATE TABLE rowlock_limit (
  "name" text NOT NULL CHECK (typeof("name") IN ('text', 'null')),
  "concurrency" integer CHECK (typeof("concurrency") IN ('integer', 'null')),
  "rate" integer CHECK (typeof("rate") IN ('integer', 'null')),
  "every_ms" integer CHECK (typeof("every_ms") IN ('integer', 'null')),
  "set_concurrency" integer CHECK (typeof("set_concurrency") IN ('integer', 'null')),
  "set_rate" integer CHECK (typeof("set_rate") IN ('integer', 'null')),
  PRIMARY KEY (name)
);

CREATE TABLE rowlock_rate (
  id integer PRIMARY KEY AUTOINCREMENT,
  "limit_hash" text NOT NULL CHECK (typeof("limit_hash") IN ('text', 'null')),
  "until" text NOT NULL CONSTRAINT until_is_time CHECK (until IS NULL OR until GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND until >= '0001' AND substr(until, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(until, 1, 19), '+0 days')),
  "starts" integer NOT NULL CHECK (typeof("starts") IN ('integer', 'null'))
);

CREATE TABLE rowlock_wait_list (
  "wait_key" text NOT NULL CHECK (typeof("wait_key") IN ('text', 'null')),
  "queue" text NOT NULL CHECK (typeof("queue") IN ('text', 'null')),
  "job" text NOT NULL CHECK (typeof("job") IN ('text', 'null')),
  "fingerprint" text NOT NULL CHECK (typeof("fingerprint") IN ('text', 'null')),
  "lock_name" text CHECK (typeof("lock_name") IN ('text', 'null')),
  "limit_name" text CHECK (typeof("limit_name") IN ('text', 'null')),
  "opens_at" text NOT NULL CONSTRAINT opens_at_is_time CHECK (opens_at IS NULL OR opens_at GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND opens_at >= '0001' AND substr(opens_at, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(opens_at, 1, 19), '+0 days')),
  "waiting_since" text CONSTRAINT waiting_since_is_time CHECK (waiting_since IS NULL OR waiting_since GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9] [0-9][0-9]:[0-9][0-9]:[0-9][0-9].[0-9][0-9][0-9][0-9][0-9][0-9]' AND waiting_since >= '0001' AND substr(waiting_since, 1, 19) IS strftime('%Y-%m-%d %H:%M:%S', substr(waiting_since, 1, 19), '+0 days')),
  PRIMARY KEY (wait_key)
);

CREATE INDEX rowlock_job_due ON rowlock_job (queue, wait_key, priority, run_at, id, attempt, error_category) WHERE state = 'pending';

CREATE INDEX rowlock_job_version ON rowlock_job (job, fingerprint, queue, wait_key, priority, run_at, id) WHERE ('' || state) = 'pending' AND length(job) >= 0;

CREATE INDEX rowlock_job_expired ON rowlock_job (lease_expires_at) WHERE state = 'running';

CREATE INDEX rowlock_job_exhausted ON rowlock_job (state, attempt) WHERE state = 'pending' AND attempt >= max_attempts;

CREATE INDEX rowlock_job_holders ON rowlock_job (queue) WHERE ('' || state) = 'running' AND (lock_name IS NOT NULL OR limit_name IS NOT NULL);

CREATE INDEX rowlock_job_expiry ON rowlock_job (expires_at) WHERE ('' || state) = 'pending' AND expires_at IS NOT NULL;

CREATE INDEX rowlock_job_ordered ON rowlock_job (lock_name, id) WHERE ordered = 1 AND lock_name IS NOT NULL AND finished_at IS NULL;

CREATE UNIQUE INDEX rowlock_job_active_key ON rowlock_job (key, job) WHERE (state IN ('pending', 'running') OR compensation IN ('outstanding', 'past_point', 'running')) AND key IS NOT NULL;

CREATE INDEX rowlock_job_done_key ON rowlock_job (job, key, created_at) WHERE state = 'succeeded' AND key IS NOT NULL;

CREATE INDEX rowlock_job_key ON rowlock_job (key, id) WHERE length(key) IS NOT NULL;

CREATE INDEX rowlock_job_ended ON rowlock_job (state, created_at, id) WHERE state NOT IN ('pending', 'running');

CREATE INDEX rowlock_job_letters ON rowlock_job (state, id, queue, job, error_category, error_class, finished_at, compensation) WHERE state IN ('dead', 'blocked', 'cancelled');

CREATE INDEX rowlock_job_saga ON rowlock_job (compensation, state, id) WHERE compensation IN ('outstanding', 'past_point', 'running');

CREATE INDEX rowlock_attempt_job_id ON rowlock_attempt (job_id, id);

CREATE INDEX rowlock_attempt_run_ended_at ON rowlock_attempt (run_ended_at) WHERE run_ended_at IS NOT NULL;

CREATE INDEX rowlock_result_expires_at ON rowlock_result (expires_at);

CREATE INDEX rowlock_progress_updated_at ON rowlock_progress (updated_at);

CREATE INDEX rowlock_batch_ended_at ON rowlock_batch (ended_at);

CREATE INDEX rowlock_batch_open ON rowlock_batch (id) WHERE ended_at IS NULL;

CREATE INDEX rowlock_batch_job_job_id ON rowlock_batch_job (job_id);

CREATE INDEX rowlock_step_waiting ON rowlock_step (kind, job_id) WHERE status = 'waiting';

CREATE INDEX rowlock_step_batch_id ON rowlock_step (batch_id) WHERE batch_id IS NOT NULL;

CREATE INDEX rowlock_signal_job_id ON rowlock_signal (job_id, name, id);

CREATE INDEX rowlock_signal_unread ON rowlock_signal (status, id) WHERE status <> 'taken';

CREATE INDEX rowlock_debounce_key_hash ON rowlock_debounce (key_hash);

CREATE INDEX rowlock_debounce_check_at ON rowlock_debounce (check_at);

CREATE INDEX rowlock_debounce_status ON rowlock_debounce (status, waits_for_id);

CREATE INDEX rowlock_history_expires_at ON rowlock_history (expires_at);

CREATE INDEX rowlock_schedule_name ON rowlock_schedule (name);

CREATE INDEX rowlock_schedule_due ON rowlock_schedule (next_at, id);

CREATE INDEX rowlock_schedule_version ON rowlock_schedule (problem, job, fingerprint);

CREATE INDEX rowlock_schedule_skipped ON rowlock_schedule (skipped) WHERE skipped > 0;

CREATE INDEX rowlock_audit_at ON rowlock_audit (at, id);

CREATE INDEX rowlock_login_expires_at ON rowlock_login (expires_at);

CREATE INDEX rowlock_form_sent_at ON rowlock_form (sent_at);

CREATE INDEX rowlock_row_start_started_at ON rowlock_row_start (started_at);

CREATE INDEX rowlock_rate_limit ON rowlock_rate (limit_hash, until);

CREATE INDEX rowlock_rate_until ON rowlock_rate (until);

CREATE INDEX rowlock_wait_list_opens ON rowlock_wait_list (queue, opens_at);

CREATE INDEX rowlock_wait_list_reserved ON rowlock_wait_list (opens_at) WHERE waiting_since IS NOT NULL;

INSERT INTO rowlock_attempt (id, job_id, attempt, token, worker, started_at, ended_at, outcome, error_category, error_class, error_location, error_text, run_ended_at) VALUES
(1, 2, 1, 'ff4d97b058460fe33fb9d2962', 'host:17538-4db548c7', '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', 'failed', 'failed', 'ValueError', 'upgrade/program.py:47 doomed', NULL, NULL),
(2, 3, 1, 'b42a67e5f02e01ca8369a43f3', 'host:17538-4db548c7', '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', 'failed', 'failed', 'ConnectionError', 'upgrade/program.py:41 flaky', NULL, NULL);

INSERT INTO rowlock_audit (id, at, action, detail, count, actor) VALUES
(1, '2026-01-01 12:00:00.000000', 'cancel', '{"id":10}', 1, NULL);

INSERT INTO rowlock_batch (id, job, request, waits_for_id, created_at, ended_at, succeeded, dead, cancelled, purged, job_id, parent_id) VALUES
(1, 'summary', '{"job":"summary","fingerprint":"c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417","payload":"{\"batch\":{\"id\":0,\"succeeded\":0,\"dead\":0,\"cancelled\":0,\"purged\":0}}","options":{"queue":"default","priority":100,"max_attempts":3,"timeout_ms":30000,"ordered":false},"ended_parameter":"batch","templates":{},"values":{}}', 9, '2026-01-01 12:00:00.000000', NULL, NULL, NULL, NULL, NULL, NULL, NULL),
(2, 'fulfil', '', 12, '2026-01-01 12:00:00.000000', NULL, NULL, NULL, NULL, NULL, NULL, 5);

INSERT INTO rowlock_batch_job (batch_id, job_id, outcome, added_by_id) VALUES
(1, 8, NULL, NULL),
(1, 9, NULL, NULL),
(2, 12, NULL, NULL);

INSERT INTO rowlock_debounce (id, key_hash, job_names, status, nonce, request, job_id, waits_for_id, created_at, check_at) VALUES
(2, '315a1049195c8171db8d8c16b714d39da452d22d1955da72ebdb9cb567e1b077', '["note"]', 'applied', '8524f2e0aa3fefa79a49e1df02cc9823', '{"job":"note","fingerprint":"1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba","payload":"{\"text\":\"edit 2\"}","options":{"queue":"default","priority":100,"max_attempts":3,"timeout_ms":30000,"key":"edit","delay_ms":300000,"debounce_ms":300000,"ordered":false},"enqueued_at":"2026-01-01T12:00:00Z"}', 17, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:05:00.000000');

INSERT INTO rowlock_job (id, job, fingerprint, payload, "key", queue, priority, state, run_at, attempt, max_attempts, timeout_ms, headers, token, lease_expires_at, claimed_by, error_category, error_class, error_summary, created_at, claimed_at, finished_at, handed_back, lock_name, limit_name, wait_key, expires_at, hold, suspicion, checkpoint_at, compensation, nonce, batch_id, run_number, continued_at, ordered, in_shutdown) VALUES
(1, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"finished"}', 'finished', 'default', 100, 'succeeded', '2026-01-01 12:00:00.000000', 1, 3, 30000, NULL, '4082feb6a064556da9d0d0b11', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '92f7843162790f6dd768256200000000', NULL, NULL, NULL, NULL, NULL),
(2, 'doomed', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '{}', NULL, 'default', 100, 'dead', '2026-01-01 12:00:00.000000', 1, 1, 30000, NULL, 'ff4d97b058460fe33fb9d2962', NULL, 'host:17538-4db548c7', 'failed', 'ValueError', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'd18861834b4b56ebbfaf9ee900000000', NULL, NULL, NULL, NULL, NULL),
(3, 'flaky', '90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', '{"name":"retried"}', NULL, 'default', 100, 'pending', '2026-01-01 12:01:00.000000', 1, 3, 30000, NULL, 'b42a67e5f02e01ca8369a43f3', NULL, 'host:17538-4db548c7', 'failed', 'ConnectionError', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '5166f68f9374be631dac0bda00000000', NULL, NULL, NULL, NULL, NULL),
(4, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"time"}', 'time', 'default', 100, 'pending', '2026-01-01 13:00:00.000000', 0, 3, 30000, NULL, '62a5b5b97fdae2347bb6846f4', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00.000000', NULL, '0ff2e735fd8a1cb4a3e941a100000000', NULL, NULL, NULL, NULL, NULL),
(5, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"child"}', 'child', 'default', 100, 'pending', NULL, 0, 3, 30000, NULL, 'f0a9d3c3acf8bc94b9f99fad5', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, 'held', NULL, 'children', 0, '2026-01-01 12:00:00.000000', NULL, '21593444bfea0f040a46ae7000000000', NULL, NULL, NULL, NULL, NULL),
(6, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"signal"}', 'signal', 'default', 100, 'pending', '2026-01-04 12:00:00.000000', 0, 3, 30000, NULL, 'c9b124879370e66c9988e3c86', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00.000000', NULL, 'bdeca957099788fae4f9316800000000', NULL, NULL, NULL, NULL, NULL),
(7, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"sent signal"}', 'sent signal', 'default', 100, 'pending', '2026-01-04 12:00:00.000000', 0, 3, 30000, NULL, 'ae9bce71722017dd7f6cd11a7', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00.000000', NULL, 'eaadad9b1e1d4e8c846b0e3c00000000', NULL, NULL, NULL, NULL, NULL),
(8, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"early member"}', NULL, 'default', 100, 'succeeded', '2026-01-01 12:00:00.000000', 1, 3, 30000, NULL, '971f3d51e093170748c836eb8', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '95746b72b6634582ac7a71e500000000', 1, NULL, NULL, NULL, NULL),
(9, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"late member"}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'f716e53ed33543c457226f6f00000000', 1, NULL, NULL, NULL, NULL),
(10, 'book', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '{}', NULL, 'default', 100, 'pending', NULL, 0, 3, 30000, NULL, 'e73ac93322e4bc87e295e425a', NULL, 'host:17538-4db548c7', 'cancelled', NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, 'held', NULL, 'compensation', 0, '2026-01-01 12:00:00.000000', 'running', '808fc86b6bfd2e5e453328fe00000000', NULL, NULL, NULL, NULL, NULL),
(11, 'pay_all', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '{}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00.000000', 0, 3, 30000, NULL, 'a99a2aa3a452822e927766a9b', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00.000000', NULL, 'fc382d6680528e5fa281491400000000', NULL, NULL, NULL, NULL, NULL),
(12, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"child"}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '97fb1a3d2cb52b7e6d2a82bf00000000', 2, NULL, NULL, NULL, NULL),
(13, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"receipt"}', NULL, 'default', 100, 'succeeded', '2026-01-01 12:00:00.000000', 1, 3, 30000, NULL, '00cc1ef8fc06bc0a5acd08f4d', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'b3b3e4c36bdb6e522ba7bb2b00000000', NULL, NULL, NULL, NULL, NULL),
(14, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"due"}', 'due', 'default', 100, 'pending', '2026-01-01 12:00:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'f5018e4c268a897b3342dcd200000000', NULL, NULL, NULL, NULL, NULL),
(15, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"delayed"}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '2877386bb17516943bc043cc00000000', NULL, NULL, NULL, NULL, NULL),
(16, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"expired"}', NULL, 'default', 100, 'pending', '2026-01-01 12:00:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, NULL, NULL, '', '2026-01-01 12:01:00.000000', NULL, 0, NULL, NULL, '74c8b8ad41ebc53d8fc1078300000000', NULL, NULL, NULL, NULL, NULL),
(17, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"edit 2"}', 'edit', 'default', 100, 'pending', '2026-01-01 12:05:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, NULL, NULL, 'held', NULL, 'debounce', 0, NULL, NULL, 'c99e4d291fdbc5ea33768ca300000000', NULL, NULL, NULL, NULL, NULL),
(18, 'invoice', '513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', '{"input":{"order":7,"due":"2026-02-01","note":"50% ''off'' \\ für 🙂"}}', NULL, 'billing', 100, 'pending', '2026-01-01 12:00:00.000000', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', NULL, NULL, 0, 'order:7', 'partner', 'limited', NULL, NULL, 0, NULL, NULL, '528dc4741759ed7526f6842b00000000', NULL, NULL, NULL, NULL, NULL);

INSERT INTO rowlock_known_job (pair, job, fingerprint, announced_at) VALUES
('195f50c0d139ef66bf9bb0b9d786b353010d5bfa3141d30d0c19bee0a15900c0', 'book', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00.000000'),
('2356082059acfade0194ca8d6c34f7f11b4172bb254dd516cd654cf41643692a', 'pay_all', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00.000000'),
('2fc9753b7552dbb32d447ba69b1c3bd47116261f0f6a6439e647a26072c75ac0', 'flaky', '90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', '2026-01-01 12:00:00.000000'),
('30d0593fe7b0b9c7be03fe10ace4a62ae4b3b0f481e70e8025d8e2fe8c0eb12a', 'invoice', '513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', '2026-01-01 12:00:00.000000'),
('58d2a4b4756d1d691c52719d51f0aead7099ce463ba7b31462f416c35e207ce1', 'nightly', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00.000000'),
('76c7813f2ce6e4cc674e0b228058e751bb845798c2e7884f6fb08db80d9f3864', 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '2026-01-01 12:00:00.000000'),
('971692daac84d23485ec526d269224689292347f298cf975ead222ab023c56dd', 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '2026-01-01 12:00:00.000000'),
('b2c10badbd640bbeb4d0cb53faa1af7cda2178392c10c8f289cdbcc936e32437', 'summary', 'c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417', '2026-01-01 12:00:00.000000'),
('de2a58c164bdac70bb14af64835c2f49c3f7824f0059074695967124351a76b1', 'doomed', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00.000000');

INSERT INTO rowlock_limit (name, concurrency, rate, every_ms, set_concurrency, set_rate) VALUES
('partner', 1, 10, 60000, NULL, NULL);

INSERT INTO rowlock_meta (name, value) VALUES
('installation', 'eb7812c71048221dd793452150d5728c'),
('migration:initial', 'done'),
('migration:key_index', 'done'),
('migration:running_rows', 'done'),
('migration:step_checks', 'done');

INSERT INTO rowlock_payload_schema (fingerprint, definition) VALUES
('17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '["record",{}]'),
('1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '["record",{"text":"str"}]'),
('43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '["record",{"waits_for":"str"}]'),
('513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', '["record",{"input":["record",{"due":"date","note":"str","order":"int"}]}]'),
('90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', '["record",{"name":"str"}]'),
('c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417', '["record",{"batch":["record",{"cancelled":"int","dead":"int","id":"int","purged":"int","succeeded":"int"}]}]');

INSERT INTO rowlock_result (job_id, value, expires_at) VALUES
(1, '"finished"', '2026-01-08 12:00:00.000000'),
(8, '"early member"', '2026-01-08 12:00:00.000000'),
(13, '"receipt"', '2026-01-08 12:00:00.000000');

INSERT INTO rowlock_schedule (id, name, job, fingerprint, request, timing, timing_hash, cursor_at, next_at, backlog, updated_at, last_run_at, max_job_id, recent_ids, skipped, paused_at, paused_by, problem) VALUES
('2a3b62b53ddb9f167b63d22202a36081', 'nightly', 'nightly', '', '', '{"triggers": [{"cron": "0 3 * * *", "timezone": "Europe/Berlin"}]}', '247bb061e419f62184dae0f3dce15d726b471ee5bf64869d0e9efb5cd1de0c2e', '2026-01-01 12:00:00.000000', '2026-01-02 02:00:00.000000', '', '2026-01-01 12:00:00.000000', NULL, NULL, '', 0, NULL, NULL, ''),
('845e91831319e89c4d656bdb80c278ac', 'report', 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"job":"note","fingerprint":"1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba","payload":"{\"text\":\"report\"}","options":{}}', '{"triggers": [{"cron": "0 8 * * *", "timezone": "UTC"}]}', '', '2026-01-01 12:00:00.000000', '2026-01-02 08:00:00.000000', '', '2026-01-01 12:00:00.000000', NULL, NULL, '', 0, NULL, NULL, '');

INSERT INTO rowlock_signal (id, job_id, name, status, dedupe, value, sent_at, run_number) VALUES
(1, 7, 'approval', 'new', NULL, 'true', '2026-01-01 12:00:00.000000', NULL);

INSERT INTO rowlock_step (job_id, name, kind, number, in_order, status, value, signal_name, batch_id, until, replayed_at, started_at, saved_at, digests, in_branch, result_type) VALUES
(4, 'charge', 'step', 1, 1, 'done', '"receipt time"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(4, 'cool off', 'sleep', 2, 1, 'waiting', 'null', NULL, NULL, '2026-01-01 13:00:00.000000', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(5, 'charge', 'step', 1, 1, 'done', '"receipt child"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(5, 'label', 'children', 2, 1, 'waiting', '{"jobs":["note"],"children":[[12,0]],"failed":{}}', '', 2, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(6, 'approval', 'signal', 2, 1, 'waiting', 'null', 'approval', NULL, '2026-01-04 12:00:00.000000', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(6, 'charge', 'step', 1, 1, 'done', '"receipt signal"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(7, 'approval', 'signal', 2, 1, 'waiting', 'null', 'approval', NULL, '2026-01-04 12:00:00.000000', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(7, 'charge', 'step', 1, 1, 'done', '"receipt sent signal"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(10, 'refund', 'compensation', 1, 1, 'outstanding', '{"job":"note","fingerprint":"1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba","payload":"{\"text\":\"refund\"}","options":{"queue":"default","priority":100,"max_attempts":3,"timeout_ms":30000,"ordered":false}}', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(10, 'travel', 'sleep', 2, 1, 'waiting', 'null', NULL, NULL, '2026-01-02 12:00:00.000000', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(11, 'pay:0', 'step', 1, 1, 'done', '"1.50"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', '[{"0":"ia24d1ae632"}]', NULL, '"decimal"'),
(11, 'pay:1', 'step', 2, 1, 'done', '"1.50"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', '[{"0":"i3d958de091"}]', NULL, '"decimal"'),
(11, 'rowlock:write:00000000:b7ad72689e3fe247:2680e102edf8defb:dcdafb71b72cfc45:a99a2aa3a452822e927766a9b', 'published', -1, 0, 'done', '[{"id":13,"created":true,"state":"pending"}]', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL),
(11, 'settle', 'sleep', 3, 1, 'waiting', 'null', NULL, NULL, '2026-01-01 13:00:00.000000', NULL, '2026-01-01 12:00:00.000000', '2026-01-01 12:00:00.000000', NULL, NULL, NULL);

INSERT INTO rowlock_version_set (set_id, job, fingerprint, lease_ms, stored_at) VALUES
('40e82d288e7942f5f5914588b1723d04', 'book', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'doomed', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'flaky', '90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'invoice', '513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'nightly', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'pay_all', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00.000000'),
('40e82d288e7942f5f5914588b1723d04', 'summary', 'c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417', 7200000, '2026-01-01 12:00:00.000000');
