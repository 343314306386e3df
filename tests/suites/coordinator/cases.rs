//! Requests and timeouts for one transactional id. Steps and expected results are in
//! `fixtures/cases/coordinator.json`, whose `about` field explains the format.

use crate::state_machine_cases::check;

// ---- InitProducerId ----

#[test]
fn c02_t010_without_an_id() {
    check("c02_t010");
}

#[test]
fn c02_t011_an_empty_id() {
    check("c02_t011");
}

#[test]
fn c02_t012_time_outs() {
    check("c02_t012");
}

#[test]
fn c02_t013_a_new_id() {
    check("c02_t013");
}

#[test]
fn c02_t014_a_new_id_with_an_old_producer() {
    check("c02_t014");
}

#[test]
fn c02_t015_an_idle_id() {
    check("c02_t015");
}

#[test]
fn c02_t016_the_last_producer_goes_on() {
    check("c02_t016");
}

#[test]
fn c02_t017_a_repeated_request() {
    check("c02_t017");
}

#[test]
fn c02_t018_fenced_by_another_producer() {
    check("c02_t018");
}

#[test]
fn c02_t019_an_older_epoch() {
    check("c02_t019");
}

#[test]
fn c02_t020_an_older_producer_id() {
    check("c02_t020");
}

#[test]
fn c02_t021_epochs_used_up() {
    check("c02_t021");
}

#[test]
fn c02_t022_epochs_used_up_and_a_repeated_request() {
    check("c02_t022");
}

#[test]
fn c02_t023_an_older_epoch_after_a_rotation() {
    check("c02_t023");
}

#[test]
fn c02_t024_an_impossible_epoch() {
    check("c02_t024");
}

#[test]
fn c02_t025_no_producer_ids_left() {
    check("c02_t025");
}

#[test]
fn c02_t026_while_the_outcome_is_prepared() {
    check("c02_t026");
}

#[test]
fn c02_t027_while_a_record_is_on_its_way() {
    check("c02_t027");
}

#[test]
fn c02_t028_another_producer_id_while_a_transaction_is_open() {
    check("c02_t028");
}

#[test]
fn c02_t029_an_older_epoch_while_a_transaction_is_open() {
    check("c02_t029");
}

#[test]
fn c02_t030_the_first_record_is_lost() {
    check("c02_t030");
}

#[test]
fn c02_t032_half_a_producer() {
    check("c02_t032");
}

#[test]
fn c02_t033_two_new_producers_at_once() {
    check("c02_t033");
}

#[test]
fn c02_t034_an_old_and_a_new_producer_at_once() {
    check("c02_t034");
}

#[test]
fn c02_t035_two_requests_for_a_new_id_at_once() {
    check("c02_t035");
}

#[test]
fn c02_t036_a_repeated_request_and_a_new_producer_at_once() {
    check("c02_t036");
}

#[test]
fn c02_t037_epochs_used_up_and_two_producers_at_once() {
    check("c02_t037");
}

// ---- AddPartitionsToTxn, AddOffsetsToTxn ----

#[test]
fn c02_t040_add_to_an_unknown_id() {
    check("c02_t040");
}

#[test]
fn c02_t041_add_without_an_id() {
    check("c02_t041");
}

#[test]
fn c02_t042_add_with_another_producer_id() {
    check("c02_t042");
}

#[test]
fn c02_t043_add_with_another_epoch() {
    check("c02_t043");
}

#[test]
fn c02_t044_add_while_the_outcome_is_prepared() {
    check("c02_t044");
}

#[test]
fn c02_t045_a_record_on_its_way_comes_before_who_asks() {
    check("c02_t045");
}

#[test]
fn c02_t046_the_first_partition() {
    check("c02_t046");
}

#[test]
fn c02_t047_the_first_partition_after_a_transaction() {
    check("c02_t047");
}

#[test]
fn c02_t048_the_second_partition() {
    check("c02_t048");
}

#[test]
fn c02_t049_a_partition_that_is_there() {
    check("c02_t049");
}

#[test]
fn c02_t050_a_partition_whose_record_is_lost() {
    check("c02_t050");
}

#[test]
fn c02_t052_the_version_of_the_client() {
    check("c02_t052");
}

#[test]
fn c02_t053_offsets_of_a_group() {
    check("c02_t053");
}

#[test]
fn c02_t054_the_producer_id_after_a_rotation() {
    check("c02_t054");
}

// ---- verification of partitions ----

#[test]
fn c02_t060_verify_with_another_producer_id() {
    check("c02_t060");
}

#[test]
fn c02_t061_verify_with_another_epoch() {
    check("c02_t061");
}

#[test]
fn c02_t062_verify_while_the_outcome_is_prepared() {
    check("c02_t062");
}

#[test]
fn c02_t063_verify_says_which_partitions_are_missing() {
    check("c02_t063");
}

#[test]
fn c02_t064_verify_without_a_transaction() {
    check("c02_t064");
}

#[test]
fn c02_t065_verify_an_unknown_id() {
    check("c02_t065");
}

// ---- EndTxn of clients that keep their epoch ----

#[test]
fn c02_t070_end_of_an_unknown_id() {
    check("c02_t070");
}

#[test]
fn c02_t071_end_by_another_producer_id() {
    check("c02_t071");
}

#[test]
fn c02_t072_end_by_another_epoch() {
    check("c02_t072");
}

#[test]
fn c02_t073_commit() {
    check("c02_t073");
}

#[test]
fn c02_t074_abort() {
    check("c02_t074");
}

#[test]
fn c02_t075_after_a_commit() {
    check("c02_t075");
}

#[test]
fn c02_t076_after_an_abort() {
    check("c02_t076");
}

#[test]
fn c02_t077_after_the_end_with_an_older_epoch() {
    check("c02_t077");
}

#[test]
fn c02_t078_while_a_commit_is_prepared() {
    check("c02_t078");
}

#[test]
fn c02_t079_while_an_abort_is_prepared() {
    check("c02_t079");
}

#[test]
fn c02_t080_while_markers_are_written() {
    check("c02_t080");
}

#[test]
fn c02_t081_nothing_begun() {
    check("c02_t081");
}

#[test]
fn c02_t082_the_decision_is_lost() {
    check("c02_t082");
}

// ---- EndTxn of clients whose every transaction has its own epoch ----

#[test]
fn c02_t090_commit_raises_the_epoch() {
    check("c02_t090");
}

#[test]
fn c02_t091_abort_raises_the_epoch() {
    check("c02_t091");
}

#[test]
fn c02_t092_another_epoch() {
    check("c02_t092");
}

#[test]
fn c02_t093_repeated_while_a_commit_is_prepared() {
    check("c02_t093");
}

#[test]
fn c02_t094_abort_while_a_commit_is_prepared() {
    check("c02_t094");
}

#[test]
fn c02_t095_while_an_abort_is_prepared_by_version_2() {
    check("c02_t095");
}

#[test]
fn c02_t096_while_markers_are_written_by_version_2() {
    check("c02_t096");
}

#[test]
fn c02_t097_a_commit_repeated() {
    check("c02_t097");
}

#[test]
fn c02_t098_a_commit_without_a_transaction() {
    check("c02_t098");
}

#[test]
fn c02_t099_an_abort_without_a_transaction() {
    check("c02_t099");
}

#[test]
fn c02_t100_abort_after_a_commit() {
    check("c02_t100");
}

#[test]
fn c02_t101_an_abort_repeated() {
    check("c02_t101");
}

#[test]
fn c02_t102_another_abort_without_a_transaction() {
    check("c02_t102");
}

#[test]
fn c02_t103_commit_after_an_abort() {
    check("c02_t103");
}

#[test]
fn c02_t104_commit_after_the_coordinator_aborted() {
    check("c02_t104");
}

#[test]
fn c02_t105_abort_of_nothing() {
    check("c02_t105");
}

#[test]
fn c02_t106_commit_of_nothing() {
    check("c02_t106");
}

#[test]
fn c02_t107_the_last_epoch() {
    check("c02_t107");
}

#[test]
fn c02_t108_a_commit_in_the_last_epoch_repeated() {
    check("c02_t108");
}

#[test]
fn c02_t109_a_commit_in_the_last_epoch_repeated_too_early() {
    check("c02_t109");
}

#[test]
fn c02_t110_the_last_epoch_and_no_producer_ids() {
    check("c02_t110");
}

#[test]
fn c02_t111_an_epoch_before_the_last_transaction() {
    check("c02_t111");
}

#[test]
fn c02_t112_a_new_coordinator_completes() {
    check("c02_t112");
}

#[test]
fn c02_t113_a_new_coordinator_rotates() {
    check("c02_t113");
}

// ---- ended by the coordinator ----

#[test]
fn c02_t120_a_new_producer_aborts_at_level_0() {
    check("c02_t120");
}

#[test]
fn c02_t121_a_new_producer_aborts_at_level_2() {
    check("c02_t121");
}

#[test]
fn c02_t122_a_producer_aborts_its_own_transaction() {
    check("c02_t122");
}

#[test]
fn c02_t123_a_fence_that_is_lost_twice() {
    check("c02_t123");
}

#[test]
fn c02_t124_a_fence_that_is_lost_at_level_2() {
    check("c02_t124");
}

#[test]
fn c02_t125_a_fence_in_the_last_epoch() {
    check("c02_t125");
}

#[test]
fn c02_t126_a_fence_in_the_last_epoch_at_level_2() {
    check("c02_t126");
}

#[test]
fn c02_t127_a_late_abort_after_a_rotation() {
    check("c02_t127");
}

#[test]
fn c02_t128_an_epoch_that_nobody_should_have() {
    check("c02_t128");
}

#[test]
fn c02_t129_only_open_transactions_run_out_of_time() {
    check("c02_t129");
}

#[test]
fn c02_t130_to_the_millisecond() {
    check("c02_t130");
}

#[test]
fn c02_t131_not_while_a_record_is_on_its_way() {
    check("c02_t131");
}

#[test]
fn c02_t132_a_time_out_of_an_older_producer_id() {
    check("c02_t132");
}

#[test]
fn c02_t133_a_time_out_of_an_older_epoch() {
    check("c02_t133");
}

#[test]
fn c02_t134_a_time_out_whose_record_is_lost() {
    check("c02_t134");
}

#[test]
fn c02_t135_without_a_time_out() {
    check("c02_t135");
}

#[test]
fn c02_t136_a_late_abort() {
    check("c02_t136");
}

#[test]
fn c02_t138_a_late_client_of_an_old_version() {
    check("c02_t138");
}

#[test]
fn c02_t139_commit_and_time_out_at_once() {
    check("c02_t139");
}

/// A client of version 2 in a cluster that is still, or again, at level 1 comes late with its abort. Kafka answers 0 and gives it
/// the epoch.
#[test]
fn no_client_gets_the_last_epoch() {
    check("the_epoch_that_no_client_gets");
}

/// Kafka cannot write the last record then.
#[test]
fn a_transaction_is_complete_though_its_cluster_goes_back_to_level_0() {
    check("a_cluster_that_goes_back_to_level_0");
}
