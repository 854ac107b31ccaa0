//! Histories written by hand. They show by example what is linearizable.

use crate::linearizability_harness::brute_force;
use crate::linearizability_harness::models::{Cas, Counter, Lock, Machine, ModelOf, Register};
use crate::linearizability_harness::store::store_history;
use raft_kv_sim::linearizability::{Verdict, check, kv};

const SEARCH_STEPS_MAX: u64 = 100_000;

fn verdict<M: Machine>(text: &str) -> Verdict {
    let history = M::history(text);
    let verdict = check(&ModelOf(M::default()), &history, SEARCH_STEPS_MAX);
    assert_eq!(
        verdict.is_linearizable(),
        brute_force(&ModelOf(M::default()), &history),
        "{text}"
    );
    verdict
}

fn assert_linearizable<M: Machine>(text: &str) {
    assert_eq!(verdict::<M>(text), Verdict::Linearizable, "{text}");
}

fn assert_not_linearizable<M: Machine>(text: &str) {
    assert!(
        matches!(verdict::<M>(text), Verdict::NotLinearizable(_)),
        "{text}"
    );
}

fn store_verdict(text: &str) -> Verdict {
    check(&kv::StoreModel, &store_history(text), SEARCH_STEPS_MAX)
}

fn assert_store_linearizable(text: &str) {
    assert_eq!(store_verdict(text), Verdict::Linearizable, "{text}");
}

fn assert_store_not_linearizable(text: &str) {
    assert!(
        matches!(store_verdict(text), Verdict::NotLinearizable(_)),
        "{text}"
    );
}

#[test]
fn an_empty_history_is_linearizable() {
    assert_linearizable::<Register>("");
    assert_store_linearizable("");
}

#[test]
fn read_after_a_completed_write_must_return_its_value() {
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..1]
         A read -> 1      [2..3]
         B read -> 1      [4..5]",
    );
    assert_not_linearizable::<Register>(
        "A write 1 -> ok  [0..1]
         A read -> 0      [2..3]",
    );
}

#[test]
fn read_of_a_value_that_was_never_written_is_a_violation() {
    assert_not_linearizable::<Register>("A read -> 7      [0..1]");
    assert_not_linearizable::<Register>(
        "A write 1 -> ok  [0..9]
         B read -> 7      [2..3]",
    );
}

#[test]
fn a_read_during_a_write_returns_either_value() {
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..9]
         B read -> 0      [2..4]",
    );
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..9]
         B read -> 1      [2..4]",
    );
}

#[test]
fn later_reads_do_not_return_older_values() {
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..9]
         B read -> 0      [1..3]
         C read -> 1      [4..6]",
    );
    assert_not_linearizable::<Register>(
        "A write 1 -> ok  [0..9]
         B read -> 1      [1..3]
         C read -> 0      [4..6]",
    );
    // The reads overlap, so they may have taken effect in the other order.
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..9]
         B read -> 1      [1..4]
         C read -> 0      [3..6]",
    );
}

#[test]
fn response_and_request_at_the_same_time_count_as_concurrent() {
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..3]
         B read -> 0      [3..5]",
    );
    assert_not_linearizable::<Register>(
        "A write 1 -> ok  [0..3]
         B read -> 0      [4..5]",
    );
}

#[test]
fn all_reads_agree_on_the_order_of_two_writes() {
    assert_linearizable::<Register>(
        "A write 1 -> ok  [0..5]
         B write 2 -> ok  [0..5]
         C read -> 2      [6..7]
         D read -> 2      [8..9]",
    );
    assert_not_linearizable::<Register>(
        "A write 1 -> ok  [0..5]
         B write 2 -> ok  [0..5]
         C read -> 2      [6..7]
         D read -> 1      [8..9]",
    );
}

#[test]
fn write_without_response_may_be_applied_late_or_never() {
    assert_linearizable::<Register>(
        "A write 1        [0..?]
         B read -> 0      [5..6]
         B read -> 0      [7..8]",
    );
    assert_linearizable::<Register>(
        "A write 1        [0..?]
         B read -> 0      [5..6]
         B write 2 -> ok  [7..8]
         B read -> 1      [9..10]",
    );
}

#[test]
fn write_without_response_is_applied_at_most_once() {
    assert_not_linearizable::<Register>(
        "A write 1        [0..?]
         B read -> 1      [5..6]
         B write 2 -> ok  [7..8]
         B read -> 1      [9..10]",
    );
}

#[test]
fn write_without_response_is_not_applied_before_its_request() {
    assert_not_linearizable::<Register>(
        "B read -> 1      [0..1]
         A write 1        [2..?]",
    );
}

#[test]
fn two_equal_writes_without_response_may_both_be_applied() {
    assert_linearizable::<Register>(
        "A write 1        [0..?]
         B write 1        [0..?]
         C read -> 1      [1..2]
         C write 2 -> ok  [3..4]
         C read -> 1      [5..6]",
    );
    // The second write starts too late to explain the response.
    assert_not_linearizable::<Register>(
        "A write 1        [0..?]
         C read -> 1      [1..2]
         C write 2 -> ok  [3..4]
         C read -> 1      [5..6]
         B write 1        [7..?]",
    );
}

#[test]
fn one_of_two_swaps_from_the_same_value_succeeds() {
    assert_linearizable::<Cas>(
        "A cas 0 1 -> ok  [0..5]
         B cas 0 2 -> no  [0..5]
         C read -> 1      [6..7]",
    );
    assert_not_linearizable::<Cas>(
        "A cas 0 1 -> ok  [0..5]
         B cas 0 2 -> ok  [0..5]",
    );
    assert_not_linearizable::<Cas>("A cas 0 1 -> no  [0..5]");
}

#[test]
fn failed_swap_proves_that_a_swap_without_response_was_applied() {
    assert_linearizable::<Cas>(
        "A cas 0 1        [0..?]
         B cas 0 2 -> no  [1..2]
         C read -> 1      [3..4]",
    );
    assert_not_linearizable::<Cas>(
        "A cas 0 1        [0..?]
         B cas 0 2 -> no  [1..2]
         C read -> 0      [3..4]",
    );
}

#[test]
fn chained_swaps_must_respect_real_time_order() {
    assert_linearizable::<Cas>(
        "A cas 2 3 -> ok  [0..9]
         B cas 1 2 -> ok  [0..9]
         C cas 0 1 -> ok  [0..9]
         D read -> 3      [10..11]",
    );
    assert_not_linearizable::<Cas>(
        "A cas 2 3 -> ok  [0..4]
         B cas 1 2 -> ok  [5..9]
         C cas 0 1 -> ok  [0..9]",
    );
}

#[test]
fn each_addition_is_applied_once() {
    assert_linearizable::<Counter>(
        "A add 1 -> 2     [0..5]
         B add 1 -> 1     [0..5]",
    );
    assert_not_linearizable::<Counter>(
        "A add 1 -> 1     [0..5]
         B add 1 -> 1     [0..5]",
    );
    assert_not_linearizable::<Counter>(
        "A add 1 -> 2     [0..1]
         B add 1 -> 1     [2..5]",
    );
}

#[test]
fn additions_without_response_count_at_most_once_each() {
    assert_linearizable::<Counter>(
        "A add 1          [0..?]
         B add 1          [0..?]
         C add 0 -> 1     [3..4]
         C add 0 -> 2     [5..6]",
    );
    assert_not_linearizable::<Counter>(
        "A add 1          [0..?]
         B add 1          [0..?]
         C add 0 -> 3     [3..4]",
    );
    assert_not_linearizable::<Counter>(
        "A add 1          [0..?]
         C add 0 -> 1     [3..4]
         C add 0 -> 0     [5..6]",
    );
}

#[test]
fn a_lock_has_one_holder() {
    assert_linearizable::<Lock>(
        "A take -> 1      [0..1]
         B take -> held   [2..3]
         A free 1 -> ok   [4..5]
         B take -> 2      [6..7]",
    );
    assert_not_linearizable::<Lock>(
        "A take -> 1      [0..1]
         B take -> 2      [2..3]",
    );
    // The lock may be free before the response arrives.
    assert_linearizable::<Lock>(
        "A take -> 1      [0..1]
         A free 1 -> ok   [2..9]
         B take -> 2      [3..4]",
    );
}

#[test]
fn fencing_tokens_increase() {
    assert_not_linearizable::<Lock>(
        "A take -> 2      [0..1]
         A free 2 -> ok   [2..3]
         B take -> 1      [4..5]",
    );
    assert_not_linearizable::<Lock>(
        "A take -> 1      [0..1]
         A free 1 -> ok   [2..3]
         B take -> 1      [4..5]",
    );
}

#[test]
fn unlock_with_a_stale_fencing_token_must_not_release_the_lock() {
    assert_not_linearizable::<Lock>(
        "A take -> 1      [0..1]
         A free 1 -> ok   [2..3]
         B take -> 2      [4..5]
         A free 1 -> ok   [6..7]",
    );
    // A client without a response has taken and freed the lock in between.
    assert_linearizable::<Lock>(
        "A take           [0..?]
         A free 1         [2..?]
         B take -> 2      [4..5]",
    );
    assert_not_linearizable::<Lock>(
        "A take           [0..?]
         B take -> 2      [4..5]
         A free 1         [6..?]",
    );
}

#[test]
fn read_must_return_the_correct_revisions_and_version_of_a_key() {
    assert_store_linearizable(
        "A put x 1 -> @1                    [0..1]
         A put y 1 -> @2                    [2..3]
         A put x 2 -> @3                    [4..5]
         B get x -> x=2(1,3,v2) @3          [6..7]",
    );
    for wrong in [
        "x=2(1,3,v1)",
        "x=2(3,3,v2)",
        "x=2(1,2,v2)",
        "x=1(1,3,v2)",
        "absent",
    ] {
        assert_store_not_linearizable(&format!(
            "A put x 1 -> @1                    [0..1]
             A put y 1 -> @2                    [2..3]
             A put x 2 -> @3                    [4..5]
             B get x -> {wrong} @3              [6..7]"
        ));
    }
}

#[test]
fn recreated_key_starts_with_version_1() {
    assert_store_linearizable(
        "A put x 1 -> @1                    [0..1]
         A delete x -> 1 @2                 [2..3]
         A delete x -> 0 @2                 [4..5]
         A put x 2 -> @3                    [6..7]
         B get x -> x=2(3,3,v1)             [8..9]",
    );
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         A delete x -> 1 @2                 [2..3]
         A put x 2 -> @3                    [6..7]
         B get x -> x=2(1,3,v2)             [8..9]",
    );
}

#[test]
fn stale_read_of_the_store_is_a_violation() {
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         A put x 2 -> @2                    [2..3]
         B get x -> x=1(1,1,v1) @1          [4..5]",
    );
    // The revision shows that the write to the other key was not the missing one.
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         B get y -> absent @0               [4..5]",
    );
    assert_store_linearizable(
        "A put x 1 -> @1                    [0..3]
         B get y -> absent @0               [2..5]",
    );
}

#[test]
fn put_without_response_takes_one_revision_once_it_is_read() {
    assert_store_linearizable(
        "A put x 1 -> @1                    [0..1]
         B put x 2                          [2..?]
         C get x -> x=2(1,2,v2) @2          [3..4]
         C put x 3 -> @3                    [5..6]
         C get x -> x=3(1,3,v3) @3          [7..8]",
    );
    // It is not applied a second time.
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         B put x 2                          [2..?]
         C get x -> x=2(1,2,v2) @2          [3..4]
         C put x 3 -> @3                    [5..6]
         C get x -> x=2(1,4,v4) @4          [7..8]",
    );
}

#[test]
fn put_without_response_can_explain_a_skipped_revision() {
    assert_store_linearizable(
        "A put x 1 -> @1                    [0..1]
         B put x 2                          [2..?]
         C put x 3 -> @3                    [5..6]
         C get x -> x=3(1,3,v3) @3          [7..8]",
    );
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         C put x 3 -> @3                    [5..6]
         C get x -> x=3(1,3,v3) @3          [7..8]",
    );
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         C put x 3 -> @3                    [5..6]
         C get x -> x=3(1,3,v3) @3          [7..8]
         B put x 2                          [9..?]",
    );
}

#[test]
fn write_applied_twice_is_a_violation() {
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         B put y 1 -> @3                    [2..3]",
    );
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         B get x -> x=1(1,2,v2)             [2..3]",
    );
}

#[test]
fn conditional_write_succeeds_exactly_if_its_condition_holds() {
    assert_store_linearizable(
        "A put x 1 if !x -> @1              [0..9]
         B put x 2 if !x -> no @1 x=1(1,1,v1) [0..9]
         B put x 2 if x@1 -> @2             [10..11]
         C put x 3 if x=1 -> no @2 x=2(1,2,v2) [12..13]
         C delete x if x=2 -> 1 @3          [14..15]
         C delete x if x@0 -> 0 @3          [16..17]",
    );
    assert_store_not_linearizable(
        "A put x 1 if !x -> @1              [0..9]
         B put x 2 if !x -> @2              [0..9]",
    );
    // The condition held.
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         B put x 2 if x=1 -> no @1 x=1(1,1,v1) [2..3]",
    );
}

#[test]
fn revision_condition_can_match_a_put_without_response() {
    assert_store_linearizable(
        "A put x 1                          [0..?]
         B put x 2 if x@1 -> @2             [2..3]
         B get x -> x=2(1,2,v2) @2          [4..5]",
    );
    assert_store_not_linearizable(
        "A put x 1                          [0..?]
         B put x 2 if x@2 -> @3             [2..3]",
    );
}

#[test]
fn lost_update_is_a_violation() {
    assert_store_not_linearizable(
        "A get x -> absent @0               [0..1]
         B get x -> absent @0               [0..1]
         A put x 1 if !x -> @1              [2..3]
         B put x 2 if !x -> @1              [2..3]",
    );
}

#[test]
fn a_range_read_is_atomic() {
    assert_store_linearizable(
        "A put k1 1 -> @1                   [0..9]
         A put k2 1 -> @2                   [0..9]
         B get k* -> k1=1(1,1,v1) @1        [1..2]
         B get k* -> k1=1(1,1,v1) k2=1(2,2,v1) @2 [3..4]
         B delete k* -> 2 @3                [10..11]",
    );
    // It shows the second write, but not the first.
    assert_store_not_linearizable(
        "A put k1 1 -> @1                   [0..9]
         A put k2 1 -> @2                   [0..9]
         B get k* -> k2=1(2,2,v1)           [1..2]",
    );
    // All deletions of a command have one revision.
    assert_store_not_linearizable(
        "A put k1 1 -> @1                   [0..1]
         A put k2 1 -> @2                   [2..3]
         B delete k* -> 2 @4                [4..5]",
    );
}

#[test]
fn condition_on_another_key_must_hold_when_the_write_is_applied() {
    assert_store_linearizable(
        "A put x 1 -> @1                    [0..1]
         B put y 1 if x=1 -> @2             [0..9]
         C delete x -> 1 @3                 [4..5]",
    );
    assert_store_not_linearizable(
        "A put x 1 -> @1                    [0..1]
         C delete x -> 1 @2                 [4..5]
         B put y 1 if x=1 -> @3             [6..9]",
    );
}

#[test]
fn write_whose_cached_reply_is_gone_must_count_as_applied() {
    assert_store_linearizable(
        "A put x 1 -> forgotten             [0..5]
         B get x -> x=1(1,1,v1) @1          [7..8]",
    );
    assert_store_not_linearizable(
        "A put x 1 -> forgotten             [0..5]
         B get x -> absent @0               [7..8]",
    );
    assert_store_linearizable(
        "A put x 1                          [0..?]
         A put x 2 if x@1 -> forgotten      [0..5]
         B get x -> x=1(1,1,v1) @1          [7..8]",
    );
}

#[test]
fn violation_message_lists_the_operations_that_cannot_be_linearized() {
    let Verdict::NotLinearizable(violation) = store_verdict(
        "A put x 1 -> @1                    [0..1]
         B get x -> x=1(1,1,v1)             [2..3]
         B put x 2                          [4..?]
         C get x -> x=1(1,2,v2)             [5..6]",
    ) else {
        panic!("good");
    };
    let text = violation.to_string();
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    assert!(
        lines[0].starts_with("not linearizable: at most 2 of 3 answered operations"),
        "{text}"
    );
    assert_eq!(lines[1], "in this order:");
    assert!(lines.contains(&"none of these fits:"), "{text}");
    assert!(
        lines.last().unwrap().contains("get x -> x=1(2,3,v2)"),
        "{text}"
    );
    assert!(lines.last().unwrap().contains("[5..6]"), "{text}");
}

#[test]
fn a_search_over_its_budget_is_inconclusive() {
    let text = "A write 1 -> ok  [0..5]
                B write 2 -> ok  [0..5]
                C write 3 -> ok  [0..5]
                D read -> 1      [6..7]";
    let history = Register::history(text);
    let steps = |budget| check(&ModelOf(Register), &history, budget);
    assert_eq!(steps(0), Verdict::Inconclusive { steps: 0 });
    assert_eq!(steps(3), Verdict::Inconclusive { steps: 3 });
    assert_eq!(steps(100), Verdict::Linearizable);
    // This also works for a violation.
    let violating = Register::history(&text.replace("read -> 1", "read -> 4"));
    assert!(matches!(
        check(&ModelOf(Register), &violating, 5),
        Verdict::Inconclusive { steps: 5 }
    ));
    assert!(matches!(
        check(&ModelOf(Register), &violating, 100),
        Verdict::NotLinearizable(_)
    ));
}
