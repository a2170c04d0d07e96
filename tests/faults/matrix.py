"""Maps each row of the fault table in docs/explanation/reliability.md to the tests that cover it.

A fault without a test has a single entry: "not tested: ", followed by the reason.
"""

from collections.abc import Mapping
from types import MappingProxyType

HELD_BY: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {
        "A worker joins repeatedly, or gets no response": (
            "tests/integration/test_faults_answers.py::test_joining_a_hundred_times_makes_one_client_and_no_event",
        ),
        "A download is interrupted": (
            "tests/integration/test_faults_transfers.py::test_a_fetch_that_is_cut_at_random_bytes_is_resumed_and_checked",
            "tests/integration/test_faults_transfers.py::test_a_slice_that_changed_on_the_way_is_not_used",
            "tests/integration/test_worker_transfers.py::test_a_slice_that_rotted_on_disk_is_fetched_again",
        ),
        "An upload is interrupted": (
            "tests/integration/test_faults_transfers.py::test_an_upload_cut_at_each_chunk_boundary_goes_on_at_the_durable_offset",
            "tests/integration/test_faults_transfers.py::test_an_upload_over_a_line_that_is_reset_at_random_bytes_arrives",
        ),
        "An acknowledgment is lost": (
            "tests/integration/test_faults_answers.py::test_an_update_whose_acknowledgement_was_lost_gets_the_same_receipt_and_counts_once",
            "tests/integration/test_faults_answers.py::test_a_federation_that_loses_answers_at_random_ends_with_the_same_adapters",
        ),
        "A network partition lasts a second, a minute or an hour": (
            "tests/integration/test_faults_time.py::test_a_result_that_comes_after_a_partition_is_taken_while_its_round_is_open_and_nobody_replaced_it",
            "tests/integration/test_faults_time.py::test_a_result_of_a_lease_that_somebody_took_over_during_the_partition_is_superseded",
            "tests/integration/test_faults_time.py::test_a_client_whose_line_is_held_beyond_its_lease_comes_back_and_its_round_closes",
            "tests/integration/test_faults_transfers.py::test_a_short_partition_in_the_middle_of_an_upload_goes_unnoticed",
            "tests/unit/test_agent_contact.py::test_pauses_double_from_half_a_second_to_thirty_with_full_jitter",
        ),
        "The network latency is 0.1 s each way": (
            "tests/integration/test_faults_transfers.py::test_a_round_over_a_line_of_a_tenth_of_a_second_each_way_makes_the_same_adapter",
        ),
        "A connection works in one direction only, or a caller stops reading": (
            "tests/integration/test_faults_transfers.py::test_a_slow_reader_is_ended_by_keepalive_or_by_age_and_memory_stays_flat",
            "tests/integration/test_faults_transfers.py::test_answers_that_never_come_are_a_lost_coordinator_and_not_an_endless_wait",
            "tests/integration/test_keepalive.py::test_a_frozen_server_ends_a_waiting_call_long_before_its_deadline",
        ),
        "Requests arrive twice, late or out of order": (
            "tests/integration/test_faults_answers.py::test_a_federation_that_hears_everything_twice_ends_with_the_same_adapters",
            "tests/integration/test_faults_answers.py::test_a_submission_that_overtakes_and_one_that_comes_after_the_next_lease",
            "tests/integration/test_faults_answers.py::test_a_worker_with_an_older_lease_cannot_drop_the_upload_of_its_successor",
            "tests/scenarios/test_random_histories.py::TestHistories",
            "tests/scenarios/test_crash_histories.py::TestCrashes",
        ),
        "Two workers use the same identity": (
            "tests/integration/test_faults_identity.py::test_one_name_with_another_key_is_refused",
            "tests/integration/test_faults_identity.py::test_a_copied_state_folder_ends_the_older_worker_and_the_newer_one_finishes",
            "tests/integration/test_faults_identity.py::test_a_worker_that_is_restarted_in_the_middle_of_its_task_raises_no_alarm",
            "tests/integration/test_faults_identity.py::test_a_poll_that_is_still_waiting_takes_no_task_from_the_successor_of_its_worker",
        ),
        "Two coordinators use the same state": (
            "tests/integration/test_services.py::test_two_coordinators_cannot_share_a_state_folder",
            "tests/integration/test_faults_processes.py::test_a_coordinator_that_slept_while_another_took_its_journal_records_nothing_and_ends",
            "tests/unit/test_journal.py::test_a_second_coordinator_on_the_same_database_is_found_out_at_its_first_entry",
        ),
        "The leader crashes, is suspended or loses the database": (
            "tests/integration/test_standby.py::test_a_standby_takes_over_from_one_that_sleeps_and_the_sleeper_from_one_that_is_killed",
            "tests/integration/test_standby.py::test_who_is_not_the_first_any_more_writes_nothing",
        ),
        "Software versions differ": (
            "tests/integration/test_faults_answers.py::test_a_handshake_without_a_common_version_says_who_must_be_upgraded",
            "tests/integration/test_faults_answers.py::test_workers_ignore_what_a_newer_coordinator_adds_to_its_answers",
            "tests/integration/test_faults_answers.py::test_a_coordinator_ignores_what_a_newer_worker_adds_to_its_requests",
            "tests/unit/test_engine.py::test_an_event_of_a_newer_version_is_refused_by_name",
            "tests/unit/test_journal.py::test_a_journal_of_a_later_version_is_left_alone",
        ),
        "A site cannot finish before the deadline": (
            "tests/integration/test_slow_sites.py::test_a_new_federation_waits_for_every_site_that_makes_progress",
            "tests/integration/test_slow_sites.py::test_under_a_time_limit_a_large_site_uploads_its_first_steps",
        ),
        "A straggler submits after the round has closed": (
            "tests/integration/test_faults_time.py::test_a_straggler_after_the_deadline_is_told_what_became_of_its_round",
            "tests/unit/test_federation_submissions.py::test_an_update_for_a_closed_round_is_told_so",
        ),
        "A round does not reach its quorum": (
            "tests/integration/test_faults_time.py::test_without_a_quorum_a_round_is_extended_once_then_given_up_and_opened_anew",
            "tests/unit/test_federation_rounds.py::test_after_max_attempts_it_pauses_itself_and_resumes_when_told",
        ),
        "No client in a round trains a rank partition": (
            "tests/integration/test_federation.py::test_a_round_that_lacks_a_rank_keeps_what_only_that_rank_trains",
        ),
        "All clients are unreachable": (
            "tests/integration/test_faults_time.py::test_when_everybody_is_gone_the_federation_says_why_and_goes_on_when_they_return",
            "tests/scenarios/test_idle_engine.py::test_hours_without_anybody_cost_a_few_steps_a_minute",
        ),
        "The wall clock jumps": (
            "tests/integration/test_faults_time.py::test_a_wall_clock_that_jumps_changes_nothing",
            "tests/unit/test_engine.py::test_federation_time_stands_still_while_nobody_runs",
        ),
        "A worker or its trainer is killed": (
            "tests/integration/test_faults_processes.py::test_a_worker_killed_in_training_is_restarted_and_the_same_round_completes",
            "tests/integration/test_faults_processes.py::test_a_trainer_killed_in_training_costs_its_task_and_the_same_round_completes",
            "tests/integration/test_worker_trainer_failures.py::test_a_trainer_that_fails_costs_one_task",
        ),
        "The coordinator is killed at any durable step": (
            "tests/scenarios/test_kills.py::test_two_hundred_kills_change_nothing",
            "tests/scenarios/test_kills.py::test_a_kill_at_every_step_changes_nothing",
            "tests/scenarios/test_planted_bugs.py::test_a_planted_bug_is_caught_by_its_name",
        ),
        "The coordinator is killed while aggregating or publishing": (
            "tests/integration/test_restart.py::test_a_coordinator_that_died_while_aggregating_aggregates_the_frozen_inputs",
            "tests/scenarios/test_crash_histories.py::TestCrashes",
        ),
        "The process that inspects an upload crashes or hangs": (
            "tests/integration/test_limits.py::test_a_process_that_cannot_look_at_an_update_costs_that_update_alone",
            "tests/unit/test_inspection.py::test_a_process_that_dies_costs_its_upload_alone",
        ),
        "The out-of-memory killer stops the coordinator": (
            "tests/scenarios/test_kills.py::test_a_kill_at_every_step_changes_nothing",
        ),
        "SIGTERM arrives during an upload or during training": (
            "tests/integration/test_faults_processes.py::test_a_coordinator_told_to_end_finishes_the_upload_and_takes_it_up_after_its_restart",
            "tests/integration/test_restart.py::test_a_clean_end_answers_those_who_wait_and_a_stopped_federation_goes_on",
            "tests/integration/test_worker_trainer_failures.py::test_sigterm_stops_the_trainer_and_leaves_in_an_orderly_way",
        ),
        "The power fails": (
            "tests/integration/test_storage.py::test_a_submission_is_durable_step_by_step_before_it_is_answered",
            "tests/scenarios/test_planted_bugs.py::test_everything_is_durable_in_its_order_before_it_is_answered",
            "tests/unit/test_journal.py::test_sqlite_is_set_to_survive_a_power_cut",
        ),
        "The disk is full": (
            "tests/integration/test_faults_disk.py::test_every_kind_of_write_finds_the_disk_full_at_first_and_every_fourth_time",
            "tests/integration/test_faults_disk.py::test_on_a_disk_without_a_byte_nothing_is_lost_and_everything_goes_on_when_there_is_room",
            "tests/integration/test_faults_disk_space.py::test_a_round_waits_for_room_and_counts_against_nobody",
        ),
        "The object store is full, slow or unreachable, even during an upload": (
            "tests/integration/test_object_store.py::test_a_store_that_is_often_full_and_gone_loses_nothing",
            "tests/integration/test_object_store.py::test_an_update_that_the_store_took_in_part_is_not_acknowledged",
            "tests/integration/test_object_store.py::test_a_store_that_hangs_holds_nobody_else_up_and_is_named",
        ),
        "fsync fails": (
            "tests/integration/test_faults_disk.py::test_a_failed_fsync_is_the_end_and_is_never_asked_again",
            "tests/integration/test_faults_disk.py::test_a_broken_disk_ends_the_process_with_a_status_and_health_says_so_before",
        ),
        "Another process locks the database": (
            "tests/integration/test_faults_disk.py::test_a_database_that_another_process_locks_is_waited_out",
            "tests/unit/test_journal.py::test_a_database_that_somebody_else_locks_is_unavailable_and_usable_again_afterwards",
        ),
        "A byte in the database or in a blob is corrupted": (
            "tests/integration/test_faults_damage.py::test_no_flipped_byte_makes_a_wrong_adapter_in_silence",
            "tests/integration/test_faults_damage.py::test_a_rotten_update_is_asked_for_again_and_the_round_heals",
            "tests/integration/test_faults_damage.py::test_a_slice_that_rots_under_a_running_coordinator_is_made_anew_when_a_worker_tells",
            "tests/integration/test_faults_damage.py::test_a_global_adapter_that_rots_under_a_running_coordinator_is_refused_by_name",
        ),
        "The journal cannot be written": (
            "tests/unit/test_engine.py::test_nobody_is_answered_and_nothing_adopted_before_the_journal_has_it",
        ),
    }
)
