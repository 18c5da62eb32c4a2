"""Each exception of the guarantees has tests that show it, and the explorer excuses nothing else."""

import re

import pytest

from docs.site.hooks import anchor
from tests.docs.links_support import DOCS, ROOT
from tests.sim.explorer.accounts import EXCEPTIONS

PAGE = (DOCS / "reference/guarantees.md").read_text("utf-8")
LISTED = {title: int(number) for number, title in re.findall(r"^### (\d+)\. (.+)", PAGE, re.MULTILINE)}
AFFECTED = r"(MQTT|SDK|HTTP|Sink|Uplink|Link|Rule|Condition|Subscriber|Any subscriber|Reader|`kittiwake sub)\b"
CASES = "unit/mqtt/test_lost_and_repeated"
SDK_CASES = "unit/client/test_lost_and_repeated"
DURABLE = "unit/connection_point/durable/test_cluster"
SHOWN_BY = {
    "A session ends with its connection": [
        (CASES, "a_clean_session_misses_what_is_published_while_it_is_away"),
        (CASES, "each_subscribe_brings_the_retained_messages_again"),
        ("unit/mqtt/test_moving_a_fleet", "a_slow_clean_subscriber_gets_its_queue_before_it_must_reconnect"),
        ("unit/mqtt/test_restarts", "a_will_that_is_dropped_for_another_client_id_is_counted_and_logged"),
        ("unit/mqtt/test_unstored_wills", "the_will_is_lost_if_the_coordinator_fails_too"),
        (SDK_CASES, "a_rule_loses_its_state_with_an_ordinary_session"),
    ],
    "A queue is full": [
        ("unit/mqtt/test_backlog", "messages_that_a_slow_subscriber_loses_are_logged"),
        ("unit/client/test_abandoned", "an_unread_stream_blocks_once_until_it_is_read"),
        (DURABLE, "the_quota_is_counted_and_reported"),
        ("unit/connection_point/durable/test_full_queues", "a_dead_reader_releases_the_publishers"),
        ("unit/uplink/test_machine", "a_full_outbox_drops_unwanted_readings_first_and_then_the_oldest"),
        ("unit/connection_point/retained/test_capacity", "all_values_are_replaced_at_the_limit_but_no_key_is_added"),
        ("unit/connection_point/delivery/test_notify", "drop_oldest_counts_and_reports_drops_and_blocks_nobody"),
        ("unit/commands/test_sub_pipe", "a_reader_that_stops_is_disconnected"),
        ("unit/users/test_slow_readers", "a_slow_customer_costs_only_itself_and_is_told"),
        ("integration/actors/broker/process/test_logs", "every_event_of_a_storm_is_delivered_in_order_or_counted"),
        ("unit/rules/test_limits", "a_client_stays_within_its_limit_and_is_notified"),
    ],
    "A queue is deleted or expires": [
        ("unit/client/test_interrupted", "only_an_explicit_close_deletes_a_blocking_clients_queue"),
        (DURABLE, "a_session_expires_with_its_subscriptions"),
        ("unit/mqtt/test_leaving_members", "without_another_member_the_messages_are_deleted_and_counted"),
        ("unit/mqtt/test_real_devices", "a_message_expires_while_it_waits_for_the_receive_maximum"),
        ("unit/conditions/test_permissions", "what_waits_on_disk_is_withheld_when_the_permission_is_gone"),
    ],
    "The stored output has a gap": [
        ("unit/connection_point/test_past", "a_gap_ends_a_subscription_but_not_a_running_condition"),
        ("unit/output/test_past", "retention_that_overtakes_a_scan_is_reported"),
        ("integration/output/test_shells", "a_full_disk_is_reported_only_to_publishers_that_asked_for_storage"),
        ("integration/actors/services/sinks/test_commands", "gaps_in_the_stored_past_are_listed_apart_from_drops"),
        ("spark/test_pipeline", "changed_settings_gaps_rebuilds_and_a_new_log"),
        ("integration/actors/test_past", "an_incomplete_past_is_refused_with_the_earliest_complete_time"),
    ],
    "The broker or the receiver refuses the message": [
        (CASES, "a_refusal_looks_like_a_success_in_mqtt_3"),
        (DURABLE, "what_is_refused_comes_again_and_in_the_end_is_a_dead_letter"),
        (
            "integration/actors/services/sinks/test_late_mutes",
            "only_the_alarms_that_outlasted_a_mute_are_sent_after_an_outage",
        ),
        (
            "integration/actors/services/sinks/test_alertmanager",
            "an_alarm_that_ends_within_group_wait_is_never_reported_as_firing",
        ),
        ("unit/mqtt/test_operator_log", "closed_connections_are_logged_once"),
        ("unit/client/test_models", "readings_that_do_not_fit_are_counted_and_logged"),
        (
            "integration/actors/broker/storage/contract/test_sessions",
            "the_oldest_dead_letters_are_deleted_at_the_limit",
        ),
        ("unit/actors/broker/uplink/test_outbox_file", "only_the_latest_refused_readings_are_kept"),
        ("integration/links/test_field", "a_message_that_mosquitto_refuses_by_closing_is_set_aside"),
    ],
    "The message needs no acknowledgement": [
        (CASES, "a_crash_loses_a_message_with_qos_0"),
        (SDK_CASES, "a_crash_loses_a_publication_whose_publisher_does_not_wait"),
        (CASES, "a_crash_loses_client_events"),
        ("unit/connection_point/test_output_gate", "a_crash_repeats_a_message_unless_it_has_qos_0"),
        ("unit/commands/test_sub_pipe", "lines_that_a_pipe_has_accepted_are_not_delivered_again"),
    ],
    "The receiver's acknowledgement is lost": [
        ("unit/connection_point/test_output_gate", "a_crash_repeats_a_message_unless_it_has_qos_0"),
        ("unit/client/test_interrupted", "the_next_run_starts_with_the_notification_that_failed"),
        ("integration/actors/services/sinks/test_webhook", "retries_keep_the_order_and_the_id_and_are_signed"),
        ("unit/client/test_groups", "the_others_get_the_notifications_of_a_dead_or_unreachable_member"),
        (SDK_CASES, "a_change_of_context_fetches_a_retained_message_again_after_a_crash_or_a_move"),
        ("http/test_receiving", "the_past_resumes_a_stream_or_a_gap_is_reported"),
        (
            "integration/actors/services/sinks/test_probes",
            "a_probe_that_meets_the_end_of_an_outage_is_repeated_in_its_place",
        ),
    ],
    "The publisher sends the message again as a new one": [
        (CASES, "a_resent_message_is_recognised_only_with_qos_2_in_a_persistent_session"),
        (CASES, "a_resent_retained_message_replaces_a_newer_value"),
        ("http/test_publishing", "a_repeated_request_is_published_twice"),
        ("faults/test_publisher_retry", "a_publisher_restarted_without_its_instance_is_a_new_publisher"),
        ("integration/links/test_field", "retained_messages_cross_again_only_for_an_end_that_has_lost_them"),
        ("unit/uplink/test_lost_state", "a_rebuilt_outbox_takes_the_retained_values_again_and_keeps_what_was_queued"),
        ("integration/links/test_field", "a_message_that_a_bridge_brings_back_does_not_leave_again"),
        (CASES, "a_message_that_is_resent_after_its_pubrel_is_a_new_one"),
    ],
    "A retransmission comes after the broker has forgotten the original": [
        (CASES, "a_publisher_that_is_no_longer_tracked_is_delivered_twice"),
        (CASES, "too_many_messages_without_pubrel_repeat_the_oldest"),
        (CASES, "a_late_retransmission_is_repeated_to_a_session_that_has_moved"),
        (CASES, "a_late_retransmission_reaches_a_session_that_has_moved"),
        (SDK_CASES, "a_subscription_with_since_repeats_the_publishers_that_it_has_forgotten"),
    ],
    "A crash interrupts a message that is not yet acknowledged to its publisher": [
        (CASES, "a_crash_just_after_a_will_repeats_it_to_a_clean_session_that_returns"),
        (CASES, "the_next_clean_session_gets_an_unacknowledged_message_again"),
        (CASES, "a_shared_subscription_gets_an_unacknowledged_message_twice"),
        (CASES, "a_crash_undoes_a_retained_value_that_could_not_wait_for_the_disk"),
        ("unit/mqtt/test_login_order", "a_restored_will_does_not_follow_a_clean_start"),
    ],
    "A new subscription is not yet known everywhere": [
        ("unit/membership/test_fence", "either_the_store_or_the_machines_keep_it_open"),
        ("integration/actors/broker/edge/test_health", "a_sink_that_cannot_subscribe_is_given_up_and_reported"),
        ("unit/connection_point/test_sources", "awake_waits_for_a_sleeping_source_that_was_cut_off_until_it_returns"),
        ("unit/uplink/test_machine", "a_reading_is_withheld_until_the_uplink_learns_of_the_subscription"),
    ],
    "Stored data is damaged, or replaced by an older copy": [
        ("integration/actors/broker/edge/test_damage_table", "nothing_is_lost_or_the_status_names_the_file"),
        (
            "integration/actors/tools/backup/test_backup",
            "a_subscriber_that_outlives_the_original_misses_nothing_from_the_restored_cluster",
        ),
    ],
}


def test_the_exceptions_are_those_with_tests_and_are_numbered_in_order():
    assert {title: number for number, title in enumerate(SHOWN_BY, 1)} == LISTED
    assert len(LISTED) <= 12


@pytest.mark.parametrize("title", SHOWN_BY)
def test_the_tests_of_an_exception_exist(title):
    assert SHOWN_BY[title]
    for module, name in SHOWN_BY[title]:
        assert f"def test_{name}(" in (ROOT / "tests" / f"{module}.py").read_text("utf-8")


def test_the_page_refers_to_listed_exceptions():
    numbers = {int(number) for number in re.findall(r"[(\[](\d+)[)\]]", PAGE)}
    assert numbers
    assert numbers <= set(LISTED.values())


def test_the_number_of_each_exception_links_to_its_anchor():
    targets = dict(re.findall(r"^\[(\d+)\]: #(.+)", PAGE, re.MULTILINE))
    assert targets == {str(number): anchor(f"{number}. {title}") for title, number in LISTED.items()}


@pytest.mark.parametrize("title", LISTED)
def test_each_case_names_who_is_affected_its_cause_and_what_prevents_it(title):
    _normal_case, table = PAGE.partition(f". {title}\n\n")[2].partition("\n\n#")[0].split("\n\n")
    header, _, *cases = table.splitlines()
    assert header == "| who | what happens | due to | prevented by |"
    assert cases
    for case in cases:
        who, _, cause, prevention = case.strip("| ").split(" | ")
        assert re.match(AFFECTED, who), case
        assert cause in {"setting", "MQTT", "inherent", "Kittiwake"}, case
        assert cause != "setting" or not prevention.startswith("nothing"), case


def test_each_excuse_of_the_explorer_is_a_listed_exception():
    assert set(EXCEPTIONS.values()) <= LISTED.keys()
