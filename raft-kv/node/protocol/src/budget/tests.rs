//! The shares of connections and users, and the order in which they wait.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use super::*;

const MIB: usize = 1 << 20;

fn new_budget() -> (Budgets, Arc<Budget>) {
    let budgets = Budgets::default();
    let budget = budgets.add("test", 101 * MIB);
    (budgets, budget)
}

fn take_until_rejected(account: &Account, bytes: usize) -> Vec<Permit> {
    std::iter::from_fn(|| account.try_take(bytes)).collect()
}

/// Reserves `bytes` on new connections until the budget rejects one, and returns the permits.
fn exhaust_budget(budget: &Arc<Budget>, bytes: usize) -> Vec<Permit> {
    std::iter::from_fn(|| Account::new(budget).try_take(bytes)).collect()
}

fn poll_once(taking: Pin<&mut impl Future<Output = Permit>>) -> Option<Permit> {
    match taking.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(permit) => Some(permit),
        Poll::Pending => None,
    }
}

#[test]
fn connection_gets_at_most_half_of_the_free_memory() {
    let (budgets, budget) = new_budget();

    let held = [(); 3].map(|()| take_until_rejected(&Account::new(&budget), MIB));

    assert_eq!(held.each_ref().map(Vec::len), [50, 25, 12]);
    let metrics = budgets.metrics()[0];
    assert_eq!((metrics.used_bytes >> 20, metrics.shortages), (87, 3));
    drop(held);
    assert_eq!(budgets.metrics()[0].used_bytes, 0);
}

#[test]
fn user_cannot_exceed_its_share_with_more_connections() {
    let (_, budget) = new_budget();
    let take_as =
        |user: &'static str| take_until_rejected(&Account::new(&budget).for_user(user.into()), MIB);

    let held = ["eve", "eve", "web", "admin", "admin"].map(take_as);

    assert_eq!(held.each_ref().map(Vec::len), [50, 0, 25, 12, 6]);
    drop(held);
    assert!(lock(&budget.state).bytes_by_user.is_empty());
}

#[test]
fn small_requests_fit_when_large_requests_are_rejected() {
    let (_, budget) = new_budget();
    let _large = exhaust_budget(&budget, MIB);

    assert!(Account::new(&budget).try_take(MIB / 2).is_some());

    let _smaller = exhaust_budget(&budget, CONNECTION_ALLOWANCE_BYTES + 1);
    assert!(
        Account::new(&budget)
            .try_take(CONNECTION_ALLOWANCE_BYTES)
            .is_some()
    );
}

#[test]
fn request_larger_than_the_budget_is_still_granted() {
    let (_, budget) = new_budget();
    let permit = Account::new(&budget).try_take(1000 * MIB).unwrap();
    assert!(permit.covers(1000 * MIB));
}

#[test]
fn connection_with_the_least_memory_is_served_first() {
    let (_, budget) = new_budget();
    let (rich, poor) = (Account::new(&budget), Account::new(&budget));
    let _own = rich.try_take(MIB / 8).unwrap();
    let mut held = exhaust_budget(&budget, MIB);
    let mut first = pin!(rich.take(MIB));
    let mut second = pin!(poor.take(MIB));
    assert!(poll_once(first.as_mut()).is_none() && poll_once(second.as_mut()).is_none());

    held.pop();

    let served = poll_once(second).expect("there is memory for one");
    assert!(poll_once(first.as_mut()).is_none());
    drop(served);
    assert!(poll_once(first).is_some());
}

#[test]
fn released_allowance_wakes_a_waiter_of_the_same_connection() {
    let (_, budget) = new_budget();
    let account = Account::new(&budget);
    let _others = exhaust_budget(&budget, CONNECTION_ALLOWANCE_BYTES + 1);
    let own = take_until_rejected(&account, CONNECTION_ALLOWANCE_BYTES);
    let mut taking = pin!(account.take(CONNECTION_ALLOWANCE_BYTES));
    assert!(poll_once(taking.as_mut()).is_none());

    drop(own);

    assert!(poll_once(taking).is_some());
}

#[test]
fn cancelled_waiters_leak_no_memory() {
    let (budgets, budget) = new_budget();
    let account = Account::new(&budget);
    let held = take_until_rejected(&account, MIB);
    for _ in 0..10 {
        assert!(poll_once(pin!(account.take(MIB))).is_none());
    }
    assert_eq!(lock(&budget.state).waiters.len(), 1);

    // This waiter is granted a permit, but is dropped before it receives the permit.
    let mut taking = Box::pin(account.take(MIB));
    assert!(poll_once(taking.as_mut()).is_none());
    drop((held, taking));

    assert_eq!(budgets.metrics()[0].used_bytes, 0);
}
