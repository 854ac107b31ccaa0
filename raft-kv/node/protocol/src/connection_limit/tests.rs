//! Tests of who gets a slot, who waits, and who is displaced.

use std::pin::pin;
use std::task::{Context, Waker};

use super::*;

struct Client {
    place: Place,
    displaced: Arc<Notify>,
}

impl Client {
    fn connect(limit: &Arc<ConnectionLimit>, user: &'static str) -> Self {
        let displaced = Arc::<Notify>::default();
        let place = limit.admit(user.into(), displaced.clone());
        Self { place, displaced }
    }

    fn is_served(&self, priority: Priority) -> bool {
        self.place.check(priority).is_ok()
    }

    fn is_displaced(&self) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        pin!(self.displaced.notified()).poll(context).is_ready()
    }
}

fn connect_many(limit: &Arc<ConnectionLimit>, user: &'static str, count: usize) -> Vec<Client> {
    (0..count).map(|_| Client::connect(limit, user)).collect()
}

#[test]
fn a_client_of_a_full_node_waits_until_a_slot_is_free() {
    let limit = ConnectionLimit::new(2, 2, 2);
    let mut admitted = connect_many(&limit, "", 2);
    let late = Client::connect(&limit, "");

    let problem = late.place.check(Priority::Stream).unwrap_err();
    assert_eq!(limit.problem(), Some(problem));
    assert!(late.is_served(Priority::Ordinary) && !late.is_served(Priority::Grant));

    admitted.pop();
    assert!(late.is_served(Priority::Stream));
    assert_eq!(limit.usage(), (2, 0));
}

#[test]
fn a_renewal_displaces_the_newest_client_without_a_lease() {
    let limit = ConnectionLimit::new(3, 2, 2);
    let admitted = connect_many(&limit, "", 3);
    assert!(admitted[2].is_served(Priority::Grant));

    let holder = Client::connect(&limit, "web");
    assert!(holder.is_served(Priority::Renewal) && holder.is_served(Priority::Stream));

    let displaced: Vec<_> = admitted.iter().map(Client::is_displaced).collect();
    assert_eq!(displaced, [false, true, false]);
}

#[test]
fn a_full_node_grants_no_more_leases_to_new_holders_than_it_has_slots() {
    let limit = ConnectionLimit::new(2, 2, 2);
    let admitted = connect_many(&limit, "", 2);
    assert!(admitted[0].is_served(Priority::Grant));

    limit.set_lease_count(2);
    assert!(admitted[0].is_served(Priority::Grant));
    assert!(!admitted[1].is_served(Priority::Grant));
    assert!(admitted[1].is_served(Priority::Stream));
}

#[test]
fn a_crowd_displaces_only_other_waiting_clients() {
    let limit = ConnectionLimit::new(1, 2, 2);
    let admitted = Client::connect(&limit, "");
    let operator = Client::connect(&limit, "");
    assert!(operator.is_served(Priority::Operator));

    let crowd = connect_many(&limit, "", 5);

    assert!(!admitted.is_displaced() && !operator.is_displaced());
    let displaced: Vec<_> = crowd.iter().map(Client::is_displaced).collect();
    assert_eq!(displaced, [true, true, true, false, false]);
}

#[test]
fn a_refused_client_is_displaced_first_and_one_that_renews_last() {
    let limit = ConnectionLimit::new(1, 3, 1);
    let former_holder = Client::connect(&limit, "");
    assert!(former_holder.is_served(Priority::Grant));
    let [renewing, quiet, refused] = [(); 3].map(|()| Client::connect(&limit, ""));
    assert!(renewing.is_served(Priority::Renewal) && renewing.is_served(Priority::Stream));
    assert!(!refused.is_served(Priority::Grant));

    let _first = Client::connect(&limit, "");
    assert!(refused.is_displaced() && !quiet.is_displaced());

    let _crowd = connect_many(&limit, "", 5);
    assert!(quiet.is_displaced() && !renewing.is_displaced());
}

#[test]
fn a_user_who_poses_as_many_operators_displaces_only_itself() {
    let limit = ConnectionLimit::new(0, 10, 2);
    let backup = Client::connect(&limit, "backup");
    assert!(backup.is_served(Priority::Operator));

    let eve = connect_many(&limit, "eve", 5);
    assert!(eve.iter().all(|eve| eve.is_served(Priority::Operator)));

    assert!(!backup.is_displaced() && eve[0].is_displaced());
}

#[test]
fn one_user_cannot_take_all_connections() {
    let limit = ConnectionLimit::new(10, 100, 2);
    let web = Client::connect(&limit, "web");
    let eve = connect_many(&limit, "eve", 20);
    let served = eve.iter().filter(|eve| eve.is_served(Priority::Stream));
    assert_eq!(served.count(), 5);

    // Renewals do not help either.
    assert!(eve.iter().all(|eve| eve.is_served(Priority::Renewal)));
    assert_eq!(limit.usage(), (6, 15));
    assert!(!web.is_displaced());
    assert!(Client::connect(&limit, "other").is_served(Priority::Stream));

    drop((web, eve));
    assert!(limit.table().slots_by_user.is_empty());
}
