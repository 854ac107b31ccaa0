//! The shares of connections and users, and the order in which they wait.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use super::*;

const MIB: usize = 1 << 20;

fn budget() -> (Budgets, Arc<Budget>) {
    let budgets = Budgets::default();
    let budget = budgets.add("test", 101 * MIB);
    (budgets, budget)
}

fn take_all(account: &Account, bytes: usize) -> Vec<Permit> {
    std::iter::from_fn(|| account.try_take(bytes)).collect()
}

/// Reserves `bytes` on new connections until the budget rejects one, and returns the permits.
fn exhaust(budget: &Arc<Budget>, bytes: usize) -> Vec<Permit> {
    std::iter::from_fn(|| Account::new(budget).try_take(bytes)).collect()
}

fn poll(taking: Pin<&mut impl Future<Output = Permit>>) -> Option<Permit> {
    match taking.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(permit) => Some(permit),
        Poll::Pending => None,
    }
}

#[test]
fn a_connection_leaves_as_much_as_it_holds() {
    let (budgets, budget) = budget();

    let held = [(); 3].map(|()| take_all(&Account::new(&budget), MIB));

    assert_eq!(held.each_ref().map(Vec::len), [50, 25, 12]);
    let metrics = budgets.metrics()[0];
    assert_eq!((metrics.used_bytes >> 20, metrics.shortages), (87, 3));
    drop(held);
    assert_eq!(budgets.metrics()[0].used_bytes, 0);
}

#[test]
fn a_user_gets_no_more_with_more_connections() {
    let (_, budget) = budget();
    let take_as = |user: &'static str| take_all(&Account::new(&budget).of_user(user.into()), MIB);

    let held = ["eve", "eve", "web", "admin", "admin"].map(take_as);

    assert_eq!(held.each_ref().map(Vec::len), [50, 0, 25, 12, 6]);
    drop(held);
    assert!(lock(&budget.state).by_user.is_empty());
}

#[test]
fn small_amounts_fit_when_large_ones_do_not() {
    let (_, budget) = budget();
    let _large = exhaust(&budget, MIB);

    assert!(Account::new(&budget).try_take(MIB / 2).is_some());

    let _smaller = exhaust(&budget, ALLOWANCE_BYTES + 1);
    assert!(Account::new(&budget).try_take(ALLOWANCE_BYTES).is_some());
}

#[test]
fn an_amount_above_any_share_does_not_wait_forever() {
    let (_, budget) = budget();
    let permit = Account::new(&budget).try_take(1000 * MIB).unwrap();
    assert!(permit.covers(1000 * MIB));
}

#[test]
fn the_connection_that_holds_least_is_served_first() {
    let (_, budget) = budget();
    let (rich, poor) = (Account::new(&budget), Account::new(&budget));
    let _own = rich.try_take(MIB / 8).unwrap();
    let mut held = exhaust(&budget, MIB);
    let mut first = pin!(rich.take(MIB));
    let mut second = pin!(poor.take(MIB));
    assert!(poll(first.as_mut()).is_none() && poll(second.as_mut()).is_none());

    held.pop();

    let served = poll(second).expect("there is memory for one");
    assert!(poll(first.as_mut()).is_none());
    drop(served);
    assert!(poll(first).is_some());
}

#[test]
fn a_waiter_gets_the_allowance_of_its_connection() {
    let (_, budget) = budget();
    let account = Account::new(&budget);
    let _others = exhaust(&budget, ALLOWANCE_BYTES + 1);
    let own = take_all(&account, ALLOWANCE_BYTES);
    let mut taking = pin!(account.take(ALLOWANCE_BYTES));
    assert!(poll(taking.as_mut()).is_none());

    drop(own);

    assert!(poll(taking).is_some());
}

#[test]
fn waiters_that_leave_keep_nothing() {
    let (budgets, budget) = budget();
    let account = Account::new(&budget);
    let held = take_all(&account, MIB);
    for _ in 0..10 {
        assert!(poll(pin!(account.take(MIB))).is_none());
    }
    assert_eq!(lock(&budget.state).waiting.len(), 1);

    // This waiter is granted a permit, but is dropped before it receives the permit.
    let mut taking = Box::pin(account.take(MIB));
    assert!(poll(taking.as_mut()).is_none());
    drop((held, taking));

    assert_eq!(budgets.metrics()[0].used_bytes, 0);
}
