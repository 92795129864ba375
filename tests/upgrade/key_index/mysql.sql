CREATE TABLE rowlock_job (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `job` varchar(1024) NOT NULL,
  `fingerprint` varchar(128) NOT NULL,
  `payload` longtext NOT NULL,
  `key` varchar(1024),
  `queue` varchar(128) NOT NULL DEFAULT 'default',
  `priority` integer NOT NULL DEFAULT 100,
  `state` varchar(16) NOT NULL DEFAULT 'pending',
  `run_at` datetime(6),
  `attempt` integer NOT NULL DEFAULT 0,
  `max_attempts` integer NOT NULL,
  `timeout_ms` integer NOT NULL,
  `headers` longtext,
  `token` varchar(64),
  `lease_expires_at` datetime(6),
  `claimed_by` varchar(255),
  `error_category` varchar(32),
  `error_class` varchar(255),
  `error_summary` varchar(500),
  `created_at` datetime(6) NOT NULL,
  `claimed_at` datetime(6),
  `finished_at` datetime(6),
  `handed_back` integer NOT NULL DEFAULT 0,
  `lock_name` varchar(1024),
  `limit_name` varchar(1024),
  `wait_key` varchar(32) NOT NULL DEFAULT '',
  `expires_at` datetime(6),
  `hold` varchar(32),
  `suspicion` integer NOT NULL DEFAULT 0,
  `checkpoint_at` datetime(6),
  `compensation` varchar(32),
  `nonce` varchar(32),
  `batch_id` bigint,
  `run_number` integer,
  `continued_at` datetime(6),
  `ordered` integer,
  `in_shutdown` integer,
  pending_version varbinary(2049) GENERATED ALWAYS AS (if(state = 'pending', concat(cast(job AS binary), x'00', cast(fingerprint AS binary)), NULL)) /*M! STORED */,
  active_key varbinary(2049) GENERATED ALWAYS AS (if((state IN ('pending', 'running') OR compensation IN ('outstanding', 'past_point', 'running')) AND `key` IS NOT NULL, concat(cast(`key` AS binary), x'00', cast(job AS binary)), NULL)) /*M! STORED */,
  done_key varbinary(2049) GENERATED ALWAYS AS (if(state = 'succeeded' AND `key` IS NOT NULL, concat(cast(`key` AS binary), x'00', cast(job AS binary)), NULL)) /*M! STORED */,
  exhausted tinyint GENERATED ALWAYS AS (if(state = 'pending' AND attempt >= max_attempts, 1, NULL)) /*M! STORED */,
  pending_expiry datetime(6) GENERATED ALWAYS AS (if(state = 'pending', expires_at, NULL)) /*M! STORED */,
  ordered_lock varbinary(1024) GENERATED ALWAYS AS (if(ordered = 1 AND lock_name IS NOT NULL AND finished_at IS NULL, cast(lock_name AS binary), NULL)) /*M! STORED */,
  CONSTRAINT rowlock_job_run_at_is_time CHECK (run_at > '1000-01-01' AND DAYOFMONTH(run_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(run_at)), 0)),
  CONSTRAINT rowlock_job_lease_expires_at_is_time CHECK (lease_expires_at > '1000-01-01' AND DAYOFMONTH(lease_expires_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(lease_expires_at)), 0)),
  CONSTRAINT rowlock_job_created_at_is_time CHECK (created_at > '1000-01-01' AND DAYOFMONTH(created_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(created_at)), 0)),
  CONSTRAINT rowlock_job_claimed_at_is_time CHECK (claimed_at > '1000-01-01' AND DAYOFMONTH(claimed_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(claimed_at)), 0)),
  CONSTRAINT rowlock_job_finished_at_is_time CHECK (finished_at > '1000-01-01' AND DAYOFMONTH(finished_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(finished_at)), 0)),
  CONSTRAINT rowlock_job_expires_at_is_time CHECK (expires_at > '1000-01-01' AND DAYOFMONTH(expires_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(expires_at)), 0)),
  CONSTRAINT rowlock_job_checkpoint_at_is_time CHECK (checkpoint_at > '1000-01-01' AND DAYOFMONTH(checkpoint_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(checkpoint_at)), 0)),
  CONSTRAINT rowlock_job_continued_at_is_time CHECK (continued_at > '1000-01-01' AND DAYOFMONTH(continued_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(continued_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

ALTER TABLE rowlock_job ADD CONSTRAINT rowlock_job_state CHECK (state IN ('pending', 'running', 'succeeded', 'dead', 'blocked', 'cancelled'));

ALTER TABLE rowlock_job ADD CONSTRAINT rowlock_job_lease CHECK (state <> 'running' OR lease_expires_at IS NOT NULL);

ALTER TABLE rowlock_job ADD CONSTRAINT rowlock_job_finished CHECK ((finished_at IS NULL) = (state IN ('pending', 'running')));

ALTER TABLE rowlock_job ADD CONSTRAINT rowlock_job_hold CHECK ((hold IS NULL AND wait_key <> 'held' AND run_at IS NOT NULL) OR (hold IS NOT NULL AND state = 'pending' AND wait_key = 'held' AND (run_at IS NULL OR hold NOT IN ('children', 'compensation')) AND (hold NOT IN ('debounce', 'debounce_again') OR (run_at IS NOT NULL AND compensation IS NULL))));

ALTER TABLE rowlock_job ADD CONSTRAINT rowlock_job_compensating CHECK ((coalesce(hold, '') = 'compensation') = (coalesce(compensation, '') = 'running' AND state <> 'dead'));

ALTER TABLE rowlock_job ADD CONSTRAINT rowlock_job_compensation CHECK (compensation IS NULL OR ((compensation <> 'dropped' OR state <> 'succeeded') AND (compensation <> 'done' OR state IN ('dead', 'cancelled')) AND (compensation NOT IN ('outstanding', 'past_point', 'running') OR (state NOT IN ('succeeded', 'cancelled') AND (expires_at IS NULL OR (compensation = 'outstanding' AND checkpoint_at IS NOT NULL))))));

CREATE TABLE rowlock_attempt (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `job_id` bigint NOT NULL,
  `attempt` integer NOT NULL,
  `token` varchar(64),
  `worker` varchar(255),
  `started_at` datetime(6),
  `ended_at` datetime(6) NOT NULL,
  `outcome` varchar(32) NOT NULL,
  `error_category` varchar(32),
  `error_class` varchar(255),
  `error_location` longtext,
  `error_text` longtext,
  `run_ended_at` datetime(6),
  CONSTRAINT rowlock_attempt_started_at_is_time CHECK (started_at > '1000-01-01' AND DAYOFMONTH(started_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(started_at)), 0)),
  CONSTRAINT rowlock_attempt_ended_at_is_time CHECK (ended_at > '1000-01-01' AND DAYOFMONTH(ended_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(ended_at)), 0)),
  CONSTRAINT rowlock_attempt_run_ended_at_is_time CHECK (run_ended_at > '1000-01-01' AND DAYOFMONTH(run_ended_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(run_ended_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_result (
  `job_id` bigint NOT NULL,
  `value` longtext NOT NULL,
  `expires_at` datetime(6) NOT NULL,
  PRIMARY KEY (job_id),
  CONSTRAINT rowlock_result_expires_at_is_time CHECK (expires_at > '1000-01-01' AND DAYOFMONTH(expires_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(expires_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_progress (
  `job_id` bigint NOT NULL,
  `token` varchar(64) NOT NULL,
  `done` bigint NOT NULL,
  `total` bigint,
  `note` varchar(500),
  `updated_at` datetime(6) NOT NULL,
  PRIMARY KEY (job_id),
  CONSTRAINT rowlock_progress_updated_at_is_time CHECK (updated_at > '1000-01-01' AND DAYOFMONTH(updated_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(updated_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_batch (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `job` varchar(1024) NOT NULL,
  `request` longtext NOT NULL,
  `waits_for_id` bigint,
  `created_at` datetime(6) NOT NULL,
  `ended_at` datetime(6),
  `succeeded` bigint,
  `dead` bigint,
  `cancelled` bigint,
  `purged` bigint,
  `job_id` bigint,
  `parent_id` bigint,
  CONSTRAINT rowlock_batch_created_at_is_time CHECK (created_at > '1000-01-01' AND DAYOFMONTH(created_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(created_at)), 0)),
  CONSTRAINT rowlock_batch_ended_at_is_time CHECK (ended_at > '1000-01-01' AND DAYOFMONTH(ended_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(ended_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_batch_job (
  `batch_id` bigint NOT NULL,
  `job_id` bigint NOT NULL,
  `outcome` varchar(16),
  `added_by_id` bigint,
  PRIMARY KEY (batch_id, job_id)
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_step (
  `job_id` bigint NOT NULL,
  `name` varchar(255) NOT NULL,
  `kind` varchar(16) NOT NULL,
  `number` integer NOT NULL,
  `in_order` integer NOT NULL DEFAULT 0,
  `status` varchar(16) NOT NULL,
  `value` longtext NOT NULL,
  `signal_name` varchar(255),
  `batch_id` bigint,
  `until` datetime(6),
  `replayed_at` datetime(6),
  `started_at` datetime(6) NOT NULL,
  `saved_at` datetime(6) NOT NULL,
  `digests` longtext,
  `in_branch` integer,
  `result_type` longtext,
  PRIMARY KEY (job_id, name, kind),
  CONSTRAINT rowlock_step_until_is_time CHECK (until > '1000-01-01' AND DAYOFMONTH(until) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(until)), 0)),
  CONSTRAINT rowlock_step_replayed_at_is_time CHECK (replayed_at > '1000-01-01' AND DAYOFMONTH(replayed_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(replayed_at)), 0)),
  CONSTRAINT rowlock_step_started_at_is_time CHECK (started_at > '1000-01-01' AND DAYOFMONTH(started_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(started_at)), 0)),
  CONSTRAINT rowlock_step_saved_at_is_time CHECK (saved_at > '1000-01-01' AND DAYOFMONTH(saved_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(saved_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_signal (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `job_id` bigint NOT NULL,
  `name` varchar(255) NOT NULL,
  `status` varchar(16) NOT NULL,
  `dedupe` varchar(255),
  `value` longtext NOT NULL,
  `sent_at` datetime(6) NOT NULL,
  `run_number` integer,
  CONSTRAINT rowlock_signal_sent_at_is_time CHECK (sent_at > '1000-01-01' AND DAYOFMONTH(sent_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(sent_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_debounce (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `key_hash` varchar(64) NOT NULL,
  `job_names` longtext NOT NULL,
  `status` varchar(16) NOT NULL,
  `nonce` varchar(32) NOT NULL,
  `request` longtext,
  `job_id` bigint,
  `waits_for_id` bigint,
  `created_at` datetime(6) NOT NULL,
  `check_at` datetime(6),
  CONSTRAINT rowlock_debounce_created_at_is_time CHECK (created_at > '1000-01-01' AND DAYOFMONTH(created_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(created_at)), 0)),
  CONSTRAINT rowlock_debounce_check_at_is_time CHECK (check_at > '1000-01-01' AND DAYOFMONTH(check_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(check_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_history (
  `id` bigint NOT NULL,
  `at` datetime(6) NOT NULL,
  `minutes` integer NOT NULL,
  `expires_at` datetime(6) NOT NULL,
  `queue` varchar(1024) NOT NULL,
  `job` varchar(1024) NOT NULL,
  `succeeded` bigint NOT NULL,
  `failed` bigint NOT NULL,
  `runs` bigint NOT NULL,
  `run_us` bigint NOT NULL,
  `claims` bigint NOT NULL,
  `wait_ms` bigint NOT NULL,
  `run_0` bigint NOT NULL,
  `run_1` bigint NOT NULL,
  `run_2` bigint NOT NULL,
  `run_3` bigint NOT NULL,
  `run_4` bigint NOT NULL,
  `run_5` bigint NOT NULL,
  `run_6` bigint NOT NULL,
  `run_7` bigint NOT NULL,
  `run_8` bigint NOT NULL,
  `run_9` bigint NOT NULL,
  `run_10` bigint NOT NULL,
  `run_11` bigint NOT NULL,
  `run_12` bigint NOT NULL,
  `run_13` bigint NOT NULL,
  `run_14` bigint NOT NULL,
  `run_15` bigint NOT NULL,
  `run_16` bigint NOT NULL,
  `run_17` bigint NOT NULL,
  `run_18` bigint NOT NULL,
  `run_19` bigint NOT NULL,
  `run_20` bigint NOT NULL,
  `run_21` bigint NOT NULL,
  `run_22` bigint NOT NULL,
  `run_23` bigint NOT NULL,
  `run_24` bigint NOT NULL,
  `run_25` bigint NOT NULL,
  `run_26` bigint NOT NULL,
  `run_27` bigint NOT NULL,
  `wait_0` bigint NOT NULL,
  `wait_1` bigint NOT NULL,
  `wait_2` bigint NOT NULL,
  `wait_3` bigint NOT NULL,
  `wait_4` bigint NOT NULL,
  `wait_5` bigint NOT NULL,
  `wait_6` bigint NOT NULL,
  `wait_7` bigint NOT NULL,
  `wait_8` bigint NOT NULL,
  `wait_9` bigint NOT NULL,
  `wait_10` bigint NOT NULL,
  `wait_11` bigint NOT NULL,
  `wait_12` bigint NOT NULL,
  `wait_13` bigint NOT NULL,
  `wait_14` bigint NOT NULL,
  `wait_15` bigint NOT NULL,
  `wait_16` bigint NOT NULL,
  `wait_17` bigint NOT NULL,
  `wait_18` bigint NOT NULL,
  `wait_19` bigint NOT NULL,
  `wait_20` bigint NOT NULL,
  `wait_21` bigint NOT NULL,
  `wait_22` bigint NOT NULL,
  `wait_23` bigint NOT NULL,
  `wait_24` bigint NOT NULL,
  `wait_25` bigint NOT NULL,
  `wait_26` bigint NOT NULL,
  `wait_27` bigint NOT NULL,
  PRIMARY KEY (id),
  CONSTRAINT rowlock_history_at_is_time CHECK (at > '1000-01-01' AND DAYOFMONTH(at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(at)), 0)),
  CONSTRAINT rowlock_history_expires_at_is_time CHECK (expires_at > '1000-01-01' AND DAYOFMONTH(expires_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(expires_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_meta (
  `name` varchar(64) NOT NULL,
  `value` varchar(255) NOT NULL,
  PRIMARY KEY (name)
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_worker (
  `name` varchar(255) NOT NULL,
  `pid_namespace` varchar(64) NOT NULL,
  `version` varchar(64) NOT NULL,
  `command` varchar(64),
  `node` longtext,
  `queues` longtext NOT NULL,
  `tenants` longtext,
  `hung` longtext,
  `started_at` datetime(6) NOT NULL,
  `seen_at` datetime(6) NOT NULL,
  `ended_at` datetime(6),
  `running_rows` longtext,
  PRIMARY KEY (name),
  CONSTRAINT rowlock_worker_started_at_is_time CHECK (started_at > '1000-01-01' AND DAYOFMONTH(started_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(started_at)), 0)),
  CONSTRAINT rowlock_worker_seen_at_is_time CHECK (seen_at > '1000-01-01' AND DAYOFMONTH(seen_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(seen_at)), 0)),
  CONSTRAINT rowlock_worker_ended_at_is_time CHECK (ended_at > '1000-01-01' AND DAYOFMONTH(ended_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(ended_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_known_job (
  `pair` varchar(64) NOT NULL,
  `job` varchar(1024) NOT NULL,
  `fingerprint` varchar(128) NOT NULL,
  `announced_at` datetime(6) NOT NULL,
  PRIMARY KEY (pair),
  CONSTRAINT rowlock_known_job_announced_at_is_time CHECK (announced_at > '1000-01-01' AND DAYOFMONTH(announced_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(announced_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_payload_schema (
  `fingerprint` varchar(64) NOT NULL,
  `definition` longtext NOT NULL,
  PRIMARY KEY (fingerprint)
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_version_set (
  `set_id` varchar(32) NOT NULL,
  `job` varbinary(1024) NOT NULL,
  `fingerprint` varchar(128) NOT NULL,
  `lease_ms` bigint NOT NULL,
  `stored_at` datetime(6) NOT NULL,
  PRIMARY KEY (set_id, job, fingerprint),
  CONSTRAINT rowlock_version_set_stored_at_is_time CHECK (stored_at > '1000-01-01' AND DAYOFMONTH(stored_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(stored_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_cancel (
  `job_id` bigint NOT NULL,
  `asked_at` datetime(6) NOT NULL,
  `asked_by` varchar(255),
  `forced` integer NOT NULL DEFAULT 0,
  PRIMARY KEY (job_id),
  CONSTRAINT rowlock_cancel_asked_at_is_time CHECK (asked_at > '1000-01-01' AND DAYOFMONTH(asked_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(asked_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_follow_up (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `job_id` bigint NOT NULL
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_schedule (
  `id` varchar(32) NOT NULL,
  `name` varbinary(1024) NOT NULL DEFAULT '',
  `job` varbinary(1024) NOT NULL DEFAULT '',
  `fingerprint` varchar(128) NOT NULL DEFAULT '',
  `request` longtext NOT NULL,
  `timing` longtext NOT NULL,
  `timing_hash` varchar(64) NOT NULL DEFAULT '',
  `cursor_at` datetime(6) NOT NULL,
  `next_at` datetime(6),
  `backlog` longtext NOT NULL,
  `updated_at` datetime(6) NOT NULL,
  `last_run_at` datetime(6),
  `max_job_id` bigint,
  `recent_ids` varchar(255) NOT NULL DEFAULT '',
  `skipped` integer NOT NULL DEFAULT 0,
  `paused_at` datetime(6),
  `paused_by` varchar(255),
  `problem` varchar(32) NOT NULL DEFAULT '',
  PRIMARY KEY (id),
  CONSTRAINT rowlock_schedule_cursor_at_is_time CHECK (cursor_at > '1000-01-01' AND DAYOFMONTH(cursor_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(cursor_at)), 0)),
  CONSTRAINT rowlock_schedule_next_at_is_time CHECK (next_at > '1000-01-01' AND DAYOFMONTH(next_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(next_at)), 0)),
  CONSTRAINT rowlock_schedule_updated_at_is_time CHECK (updated_at > '1000-01-01' AND DAYOFMONTH(updated_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(updated_at)), 0)),
  CONSTRAINT rowlock_schedule_last_run_at_is_time CHECK (last_run_at > '1000-01-01' AND DAYOFMONTH(last_run_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(last_run_at)), 0)),
  CONSTRAINT rowlock_schedule_paused_at_is_time CHECK (paused_at > '1000-01-01' AND DAYOFMONTH(paused_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(paused_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_scheduler (
  `id` varchar(32) NOT NULL,
  `versions` longtext NOT NULL,
  `seen_at` datetime(6) NOT NULL,
  PRIMARY KEY (id),
  CONSTRAINT rowlock_scheduler_seen_at_is_time CHECK (seen_at > '1000-01-01' AND DAYOFMONTH(seen_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(seen_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_audit (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `at` datetime(6) NOT NULL,
  `action` varchar(32) NOT NULL,
  `detail` longtext NOT NULL,
  `count` bigint NOT NULL,
  `actor` varchar(255),
  CONSTRAINT rowlock_audit_at_is_time CHECK (at > '1000-01-01' AND DAYOFMONTH(at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_login (
  `digest` varchar(64) NOT NULL,
  `name` varchar(255) NOT NULL,
  `expires_at` datetime(6) NOT NULL,
  PRIMARY KEY (digest),
  CONSTRAINT rowlock_login_expires_at_is_time CHECK (expires_at > '1000-01-01' AND DAYOFMONTH(expires_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(expires_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_form (
  `digest` varchar(64) NOT NULL,
  `sent_at` datetime(6) NOT NULL,
  PRIMARY KEY (digest),
  CONSTRAINT rowlock_form_sent_at_is_time CHECK (sent_at > '1000-01-01' AND DAYOFMONTH(sent_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(sent_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_pause (
  `queue` varchar(128) NOT NULL,
  `paused_at` datetime(6) NOT NULL,
  PRIMARY KEY (queue),
  CONSTRAINT rowlock_pause_paused_at_is_time CHECK (paused_at > '1000-01-01' AND DAYOFMONTH(paused_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(paused_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_sweep (
  `name` varchar(64) NOT NULL,
  `token` varchar(64),
  `lease_expires_at` datetime(6),
  `next_at` datetime(6),
  `position` longtext,
  `health` longtext,
  PRIMARY KEY (name),
  CONSTRAINT rowlock_sweep_lease_expires_at_is_time CHECK (lease_expires_at > '1000-01-01' AND DAYOFMONTH(lease_expires_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(lease_expires_at)), 0)),
  CONSTRAINT rowlock_sweep_next_at_is_time CHECK (next_at > '1000-01-01' AND DAYOFMONTH(next_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(next_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_row_start (
  `place` varchar(64) NOT NULL,
  `source` varchar(255) NOT NULL,
  `row_id` varchar(255) NOT NULL,
  `starts` integer NOT NULL,
  `started_at` datetime(6) NOT NULL,
  PRIMARY KEY (place),
  CONSTRAINT rowlock_row_start_started_at_is_time CHECK (started_at > '1000-01-01' AND DAYOFMONTH(started_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(started_at)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_limit (
  `name` varchar(128) NOT NULL,
  `concurrency` integer,
  `rate` integer,
  `every_ms` bigint,
  `set_concurrency` integer,
  `set_rate` integer,
  PRIMARY KEY (name)
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_rate (
  id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
  `limit_hash` varchar(64) NOT NULL,
  `until` datetime(6) NOT NULL,
  `starts` integer NOT NULL,
  CONSTRAINT rowlock_rate_until_is_time CHECK (until > '1000-01-01' AND DAYOFMONTH(until) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(until)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE TABLE rowlock_wait_list (
  `wait_key` varchar(32) NOT NULL,
  `queue` varchar(128) NOT NULL,
  `job` varchar(1024) NOT NULL,
  `fingerprint` varchar(128) NOT NULL,
  `lock_name` varchar(1024),
  `limit_name` varchar(1024),
  `opens_at` datetime(6) NOT NULL,
  `waiting_since` datetime(6),
  PRIMARY KEY (wait_key),
  CONSTRAINT rowlock_wait_list_opens_at_is_time CHECK (opens_at > '1000-01-01' AND DAYOFMONTH(opens_at) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(opens_at)), 0)),
  CONSTRAINT rowlock_wait_list_waiting_since_is_time CHECK (waiting_since > '1000-01-01' AND DAYOFMONTH(waiting_since) BETWEEN 1 AND COALESCE(DAYOFMONTH(LAST_DAY(waiting_since)), 0))
) ENGINE=InnoDB CHARACTER SET=utf8mb4 /*!80017 COLLATE=utf8mb4_0900_bin */ /*M! COLLATE=utf8mb4_nopad_bin */ ROW_FORMAT=DYNAMIC;

CREATE INDEX rowlock_job_due ON rowlock_job (state, queue, wait_key, priority, run_at, id, attempt, error_category);

CREATE INDEX rowlock_job_version ON rowlock_job (pending_version, queue, wait_key, priority, run_at);

CREATE INDEX rowlock_job_expired ON rowlock_job (state, lease_expires_at);

CREATE INDEX rowlock_job_exhausted ON rowlock_job (exhausted);

CREATE INDEX rowlock_job_expiry ON rowlock_job (pending_expiry);

CREATE INDEX rowlock_job_ordered ON rowlock_job (ordered_lock, id);

CREATE UNIQUE INDEX rowlock_job_active_key ON rowlock_job (active_key DESC);

CREATE INDEX rowlock_job_done_key ON rowlock_job (done_key, created_at);

CREATE INDEX rowlock_job_key ON rowlock_job (`key`(766), id);

CREATE INDEX rowlock_job_ended ON rowlock_job (state, created_at, id);

CREATE INDEX rowlock_job_saga ON rowlock_job (compensation);

CREATE INDEX rowlock_attempt_job_id ON rowlock_attempt (job_id, id);

CREATE INDEX rowlock_attempt_run_ended_at ON rowlock_attempt (run_ended_at);

CREATE INDEX rowlock_result_expires_at ON rowlock_result (expires_at);

CREATE INDEX rowlock_progress_updated_at ON rowlock_progress (updated_at);

CREATE INDEX rowlock_batch_ended_at ON rowlock_batch (ended_at);

CREATE INDEX rowlock_batch_job_job_id ON rowlock_batch_job (job_id);

CREATE INDEX rowlock_step_waiting ON rowlock_step (status, kind, job_id);

CREATE INDEX rowlock_step_batch_id ON rowlock_step (batch_id);

CREATE INDEX rowlock_signal_job_id ON rowlock_signal (job_id, name, id);

CREATE INDEX rowlock_signal_unread ON rowlock_signal (status, id);

CREATE INDEX rowlock_debounce_key_hash ON rowlock_debounce (key_hash);

CREATE INDEX rowlock_debounce_check_at ON rowlock_debounce (check_at);

CREATE INDEX rowlock_debounce_status ON rowlock_debounce (status, waits_for_id);

CREATE INDEX rowlock_history_expires_at ON rowlock_history (expires_at);

CREATE INDEX rowlock_schedule_name ON rowlock_schedule (name);

CREATE INDEX rowlock_schedule_due ON rowlock_schedule (next_at, id);

CREATE INDEX rowlock_schedule_version ON rowlock_schedule (problem, job, fingerprint);

CREATE INDEX rowlock_schedule_skipped ON rowlock_schedule (skipped);

CREATE INDEX rowlock_audit_at ON rowlock_audit (at, id);

CREATE INDEX rowlock_login_expires_at ON rowlock_login (expires_at);

CREATE INDEX rowlock_form_sent_at ON rowlock_form (sent_at);

CREATE INDEX rowlock_row_start_started_at ON rowlock_row_start (started_at);

CREATE INDEX rowlock_rate_limit ON rowlock_rate (limit_hash, until);

CREATE INDEX rowlock_rate_until ON rowlock_rate (until);

CREATE INDEX rowlock_wait_list_opens ON rowlock_wait_list (queue, opens_at);

CREATE INDEX rowlock_wait_list_reserved ON rowlock_wait_list (opens_at);

INSERT INTO rowlock_attempt (id, job_id, attempt, token, worker, started_at, ended_at, outcome, error_category, error_class, error_location, error_text, run_ended_at) VALUES
(1, 2, 1, '889766fd0c410f775792cde62', 'host:17538-4db548c7', '2026-01-01 12:00:00', '2026-01-01 12:00:00', 'failed', 'failed', 'ValueError', 'upgrade/program.py:47 doomed', NULL, NULL),
(2, 3, 1, '5a2a9492892f41cca00652063', 'host:17538-4db548c7', '2026-01-01 12:00:00', '2026-01-01 12:00:00', 'failed', 'failed', 'ConnectionError', 'upgrade/program.py:41 flaky', NULL, NULL);

INSERT INTO rowlock_audit (id, at, action, detail, count, actor) VALUES
(1, '2026-01-01 12:00:00', 'cancel', '{"id":10}', 1, NULL);

INSERT INTO rowlock_batch (id, job, request, waits_for_id, created_at, ended_at, succeeded, dead, cancelled, purged, job_id, parent_id) VALUES
(1, 'summary', '{"job":"summary","fingerprint":"c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417","payload":"{\\"batch\\":{\\"id\\":0,\\"succeeded\\":0,\\"dead\\":0,\\"cancelled\\":0,\\"purged\\":0}}","options":{"queue":"default","priority":100,"max_attempts":3,"timeout_ms":30000,"ordered":false},"ended_parameter":"batch","templates":{},"values":{}}', 9, '2026-01-01 12:00:00', NULL, NULL, NULL, NULL, NULL, NULL, NULL),
(2, 'fulfil', '', 12, '2026-01-01 12:00:00', NULL, NULL, NULL, NULL, NULL, NULL, 5);

INSERT INTO rowlock_batch_job (batch_id, job_id, outcome, added_by_id) VALUES
(1, 8, NULL, NULL),
(1, 9, NULL, NULL),
(2, 12, NULL, NULL);

INSERT INTO rowlock_debounce (id, key_hash, job_names, status, nonce, request, job_id, waits_for_id, created_at, check_at) VALUES
(2, '315a1049195c8171db8d8c16b714d39da452d22d1955da72ebdb9cb567e1b077', '["note"]', 'applied', 'a8b607d79677f89fe7b8ac595346c5fe', '{"job":"note","fingerprint":"1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba","payload":"{\\"text\\":\\"edit 2\\"}","options":{"queue":"default","priority":100,"max_attempts":3,"timeout_ms":30000,"key":"edit","delay_ms":300000,"debounce_ms":300000,"ordered":false},"enqueued_at":"2026-01-01T12:00:00Z"}', 17, NULL, '2026-01-01 12:00:00', '2026-01-01 12:05:00');

INSERT INTO rowlock_job (id, job, fingerprint, payload, `key`, queue, priority, state, run_at, attempt, max_attempts, timeout_ms, headers, token, lease_expires_at, claimed_by, error_category, error_class, error_summary, created_at, claimed_at, finished_at, handed_back, lock_name, limit_name, wait_key, expires_at, hold, suspicion, checkpoint_at, compensation, nonce, batch_id, run_number, continued_at, ordered, in_shutdown) VALUES
(1, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"finished"}', 'finished', 'default', 100, 'succeeded', '2026-01-01 12:00:00', 1, 3, 30000, NULL, 'ccee89141d91b73c35eff21d1', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', '2026-01-01 12:00:00', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '05be9792910f41a82668709900000000', NULL, NULL, NULL, NULL, NULL),
(2, 'doomed', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '{}', NULL, 'default', 100, 'dead', '2026-01-01 12:00:00', 1, 1, 30000, NULL, '889766fd0c410f775792cde62', NULL, 'host:17538-4db548c7', 'failed', 'ValueError', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', '2026-01-01 12:00:00', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '22d068d36fae823bcddfc57600000000', NULL, NULL, NULL, NULL, NULL),
(3, 'flaky', '90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', '{"name":"retried"}', NULL, 'default', 100, 'pending', '2026-01-01 12:01:00', 1, 3, 30000, NULL, '5a2a9492892f41cca00652063', NULL, 'host:17538-4db548c7', 'failed', 'ConnectionError', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'bbfcf3b4a57e8e54b882e7ae00000000', NULL, NULL, NULL, NULL, NULL),
(4, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"time"}', 'time', 'default', 100, 'pending', '2026-01-01 13:00:00', 0, 3, 30000, NULL, 'c8c943ddaa5067423fe203cf4', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00', NULL, '35434c22e0aebb8beffdeb8b00000000', NULL, NULL, NULL, NULL, NULL),
(5, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"child"}', 'child', 'default', 100, 'pending', NULL, 0, 3, 30000, NULL, '447c03170151ab16a0bbd9515', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, 'held', NULL, 'children', 0, '2026-01-01 12:00:00', NULL, '0108ea4b6a12251d971b237600000000', NULL, NULL, NULL, NULL, NULL),
(6, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"signal"}', 'signal', 'default', 100, 'pending', '2026-01-04 12:00:00', 0, 3, 30000, NULL, 'bd93cf98c9a88d24260713846', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00', NULL, 'c3fbedd244c32fdd6716f1ec00000000', NULL, NULL, NULL, NULL, NULL),
(7, 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '{"waits_for":"sent signal"}', 'sent signal', 'default', 100, 'pending', '2026-01-04 12:00:00', 0, 3, 30000, NULL, 'd3a9429f5778315471ff7eef7', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00', NULL, '9faa81c760a00d9df643a48a00000000', NULL, NULL, NULL, NULL, NULL),
(8, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"early member"}', NULL, 'default', 100, 'succeeded', '2026-01-01 12:00:00', 1, 3, 30000, NULL, '100f7a4c496f3441cfe2d5018', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', '2026-01-01 12:00:00', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '1016ab2e2cb635a3eb94ed4400000000', 1, NULL, NULL, NULL, NULL),
(9, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"late member"}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '598fd786814b27382f47902300000000', 1, NULL, NULL, NULL, NULL),
(10, 'book', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '{}', NULL, 'default', 100, 'pending', NULL, 0, 3, 30000, NULL, '1a2b06155f6468bf4a7319caa', NULL, 'host:17538-4db548c7', 'cancelled', NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, 'held', NULL, 'compensation', 0, '2026-01-01 12:00:00', 'running', 'b23289a02feb646e11cad11900000000', NULL, NULL, NULL, NULL, NULL),
(11, 'pay_all', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '{}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00', 0, 3, 30000, NULL, '6fce41bb1b942d83ed0582cab', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, 0, NULL, NULL, '', NULL, NULL, 0, '2026-01-01 12:00:00', NULL, 'c6cfb7c52fc336e151d1ac3300000000', NULL, NULL, NULL, NULL, NULL),
(12, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"child"}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '29bbfea65b10397627d93d1600000000', 2, NULL, NULL, NULL, NULL),
(13, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"receipt"}', NULL, 'default', 100, 'succeeded', '2026-01-01 12:00:00', 1, 3, 30000, NULL, '1d94f9e8b46a676f7027f7c0d', NULL, 'host:17538-4db548c7', NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', '2026-01-01 12:00:00', 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, '137ccd634e28a022f5eceb6e00000000', NULL, NULL, NULL, NULL, NULL),
(14, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"due"}', 'due', 'default', 100, 'pending', '2026-01-01 12:00:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'e8557597e2c7b1fea9f013c700000000', NULL, NULL, NULL, NULL, NULL),
(15, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"delayed"}', NULL, 'default', 100, 'pending', '2026-01-01 13:00:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, NULL, NULL, '', NULL, NULL, 0, NULL, NULL, 'c786e795d75c07cce5ca851600000000', NULL, NULL, NULL, NULL, NULL),
(16, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"expired"}', NULL, 'default', 100, 'pending', '2026-01-01 12:00:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, NULL, NULL, '', '2026-01-01 12:01:00', NULL, 0, NULL, NULL, '44443c5712cfcfaaa31de59600000000', NULL, NULL, NULL, NULL, NULL),
(17, 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"text":"edit 2"}', 'edit', 'default', 100, 'pending', '2026-01-01 12:05:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, NULL, NULL, 'held', NULL, 'debounce', 0, NULL, NULL, 'a73bcfd8041054691e638ed100000000', NULL, NULL, NULL, NULL, NULL),
(18, 'invoice', '513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', '{"input":{"order":7,"due":"2026-02-01","note":"50% ''off'' \\\\ für 🙂"}}', NULL, 'billing', 100, 'pending', '2026-01-01 12:00:00', 0, 3, 30000, NULL, NULL, NULL, NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', NULL, NULL, 0, 'order:7', 'partner', 'limited', NULL, NULL, 0, NULL, NULL, 'ec9a801e02dfda50baab835400000000', NULL, NULL, NULL, NULL, NULL);

INSERT INTO rowlock_known_job (pair, job, fingerprint, announced_at) VALUES
('195f50c0d139ef66bf9bb0b9d786b353010d5bfa3141d30d0c19bee0a15900c0', 'book', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00'),
('2356082059acfade0194ca8d6c34f7f11b4172bb254dd516cd654cf41643692a', 'pay_all', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00'),
('2fc9753b7552dbb32d447ba69b1c3bd47116261f0f6a6439e647a26072c75ac0', 'flaky', '90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', '2026-01-01 12:00:00'),
('30d0593fe7b0b9c7be03fe10ace4a62ae4b3b0f481e70e8025d8e2fe8c0eb12a', 'invoice', '513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', '2026-01-01 12:00:00'),
('58d2a4b4756d1d691c52719d51f0aead7099ce463ba7b31462f416c35e207ce1', 'nightly', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00'),
('76c7813f2ce6e4cc674e0b228058e751bb845798c2e7884f6fb08db80d9f3864', 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '2026-01-01 12:00:00'),
('971692daac84d23485ec526d269224689292347f298cf975ead222ab023c56dd', 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '2026-01-01 12:00:00'),
('b2c10badbd640bbeb4d0cb53faa1af7cda2178392c10c8f289cdbcc936e32437', 'summary', 'c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417', '2026-01-01 12:00:00'),
('de2a58c164bdac70bb14af64835c2f49c3f7824f0059074695967124351a76b1', 'doomed', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '2026-01-01 12:00:00');

INSERT INTO rowlock_limit (name, concurrency, rate, every_ms, set_concurrency, set_rate) VALUES
('partner', 1, 10, 60000, NULL, NULL);

INSERT INTO rowlock_meta (name, value) VALUES
('installation', '329ef4d3774c8ab524595de04ecb343f'),
('migration:initial', 'done'),
('migration:key_index', 'done'),
('migration:running_rows', 'done'),
('migration:step_checks', 'done'),
('turn', '1');

INSERT INTO rowlock_payload_schema (fingerprint, definition) VALUES
('17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', '["record",{}]'),
('1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '["record",{"text":"str"}]'),
('43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', '["record",{"waits_for":"str"}]'),
('513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', '["record",{"input":["record",{"due":"date","note":"str","order":"int"}]}]'),
('90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', '["record",{"name":"str"}]'),
('c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417', '["record",{"batch":["record",{"cancelled":"int","dead":"int","id":"int","purged":"int","succeeded":"int"}]}]');

INSERT INTO rowlock_result (job_id, value, expires_at) VALUES
(1, '"finished"', '2026-01-08 12:00:00'),
(8, '"early member"', '2026-01-08 12:00:00'),
(13, '"receipt"', '2026-01-08 12:00:00');

INSERT INTO rowlock_schedule (id, name, job, fingerprint, request, timing, timing_hash, cursor_at, next_at, backlog, updated_at, last_run_at, max_job_id, recent_ids, skipped, paused_at, paused_by, problem) VALUES
('2a3b62b53ddb9f167b63d22202a36081', 'nightly', 'nightly', '', '', '{"triggers": [{"cron": "0 3 * * *", "timezone": "Europe/Berlin"}]}', '247bb061e419f62184dae0f3dce15d726b471ee5bf64869d0e9efb5cd1de0c2e', '2026-01-01 12:00:00', '2026-01-02 02:00:00', '', '2026-01-01 12:00:00', NULL, NULL, '', 0, NULL, NULL, ''),
('845e91831319e89c4d656bdb80c278ac', 'report', 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', '{"job":"note","fingerprint":"1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba","payload":"{\\"text\\":\\"report\\"}","options":{}}', '{"triggers": [{"cron": "0 8 * * *", "timezone": "UTC"}]}', '', '2026-01-01 12:00:00', '2026-01-02 08:00:00', '', '2026-01-01 12:00:00', NULL, NULL, '', 0, NULL, NULL, '');

INSERT INTO rowlock_signal (id, job_id, name, status, dedupe, value, sent_at, run_number) VALUES
(1, 7, 'approval', 'new', NULL, 'true', '2026-01-01 12:00:00', NULL);

INSERT INTO rowlock_step (job_id, name, kind, number, in_order, status, value, signal_name, batch_id, until, replayed_at, started_at, saved_at, digests, in_branch, result_type) VALUES
(4, 'charge', 'step', 1, 1, 'done', '"receipt time"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(4, 'cool off', 'sleep', 2, 1, 'waiting', 'null', NULL, NULL, '2026-01-01 13:00:00', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(5, 'charge', 'step', 1, 1, 'done', '"receipt child"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(5, 'label', 'children', 2, 1, 'waiting', '{"jobs":["note"],"children":[[12,0]],"failed":{}}', '', 2, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(6, 'approval', 'signal', 2, 1, 'waiting', 'null', 'approval', NULL, '2026-01-04 12:00:00', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(6, 'charge', 'step', 1, 1, 'done', '"receipt signal"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(7, 'approval', 'signal', 2, 1, 'waiting', 'null', 'approval', NULL, '2026-01-04 12:00:00', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(7, 'charge', 'step', 1, 1, 'done', '"receipt sent signal"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(10, 'refund', 'compensation', 1, 1, 'outstanding', '{"job":"note","fingerprint":"1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba","payload":"{\\"text\\":\\"refund\\"}","options":{"queue":"default","priority":100,"max_attempts":3,"timeout_ms":30000,"ordered":false}}', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(10, 'travel', 'sleep', 2, 1, 'waiting', 'null', NULL, NULL, '2026-01-02 12:00:00', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(11, 'pay:0', 'step', 1, 1, 'done', '"1.50"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', '[{"0":"idba8ec6409"}]', NULL, '"decimal"'),
(11, 'pay:1', 'step', 2, 1, 'done', '"1.50"', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', '[{"0":"ie29e85162a"}]', NULL, '"decimal"'),
(11, 'rowlock:write:00000000:55aa868b2eff9bd5:39f4221f633386f8:51ecd24299dcc4a4:6fce41bb1b942d83ed0582cab', 'published', -1, 0, 'done', '[{"id":13,"created":true,"state":"pending"}]', NULL, NULL, NULL, NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL),
(11, 'settle', 'sleep', 3, 1, 'waiting', 'null', NULL, NULL, '2026-01-01 13:00:00', NULL, '2026-01-01 12:00:00', '2026-01-01 12:00:00', NULL, NULL, NULL);

INSERT INTO rowlock_version_set (set_id, job, fingerprint, lease_ms, stored_at) VALUES
('40e82d288e7942f5f5914588b1723d04', 'book', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'doomed', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'flaky', '90904f38d9d1c28fbd7c354747f52767fd2d570106d59461f7aeaf49f7d6a537', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'fulfil', '43d82975ef66e5fe6b3d2f79078d84018570a2d2a1b72db0b3fbfbcab043244a', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'invoice', '513735dd9ae7c4b6043b007a730b2c93483a7dd6f261150d6e8aa35415ff91cc', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'nightly', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'note', '1f1f23e35ecedeb55fd135486277474fbcc93aa7edd5d2b508f30154f64266ba', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'pay_all', '17d33fe234b5d3a6d28485955fc9747a9ce1edf59a0720791f6b4215b4dd465d', 7200000, '2026-01-01 12:00:00'),
('40e82d288e7942f5f5914588b1723d04', 'summary', 'c50575a8a4c8eb264141650a2caca30083c40820c67aef369ac0bf1655b13417', 7200000, '2026-01-01 12:00:00');
