//! Fair queueing between users. The user whose items have cost the least so far is served next, so
//! a user with many queued items delays only itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    queues_by_user: BTreeMap<Bytes, UserQueue<T>>,
    /// The users in `queues_by_user`, those with the least work first.
    users_by_work: BTreeSet<(u64, Bytes)>,
    /// The accumulated work of the user who was served last. New users start from it, so that they
    /// are not preferred for long.
    virtual_time: u64,
}

/// The queued items of one user, and the work that the user has caused.
#[derive(Debug)]
struct UserQueue<T> {
    work: u64,
    items: VecDeque<T>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            queues_by_user: BTreeMap::new(),
            users_by_work: BTreeSet::new(),
            virtual_time: 0,
        }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn push(&mut self, user: &Bytes, item: T) {
        let user_queue = self.queues_by_user.entry(user.clone()).or_insert_with(|| {
            // A new user starts at the current virtual time. Otherwise, a user who was idle could
            // monopolize the queue for a while.
            self.users_by_work.insert((self.virtual_time, user.clone()));
            UserQueue {
                work: self.virtual_time,
                items: VecDeque::new(),
            }
        });
        user_queue.items.push_back(item);
    }

    /// The item that [`pop`](Self::pop) would return.
    pub(super) fn peek(&mut self) -> Option<&T> {
        // An idle user is forgotten only when it is first in the order. Otherwise, it could reset
        // its work by letting its queue run empty.
        while let Some((_, user)) = self.users_by_work.first()
            && self.queues_by_user.get(user)?.items.is_empty()
        {
            self.queues_by_user.remove(user);
            self.users_by_work.pop_first();
        }

        let (_, user) = self.users_by_work.first()?;
        self.queues_by_user.get(user)?.items.front()
    }

    /// Removes the next item, and returns it with its user. Report the cost of serving it with
    /// [`charge_user`](Self::charge_user).
    pub(super) fn pop(&mut self) -> Option<(Bytes, T)> {
        self.peek()?;
        let (work, user) = self.users_by_work.first()?.clone();
        self.virtual_time = work;
        let item = self.queues_by_user.get_mut(&user)?.items.pop_front()?;
        Some((user, item))
    }

    /// Charges a user for the cost of a served item, in any unit. Users with a lower total are
    /// served first.
    pub(super) fn charge_user(&mut self, user: &Bytes, work: u64) {
        if let Some(user_queue) = self.queues_by_user.get_mut(user) {
            self.users_by_work.remove(&(user_queue.work, user.clone()));
            user_queue.work += work;
            self.users_by_work.insert((user_queue.work, user.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fair_queue_serves_the_user_with_the_least_work_first() {
        let eve = "eve".into();
        let web = "web".into();
        let app = "app".into();
        let mut queue = FairQueue::default();
        let mut served_users = Vec::new();
        let mut serve_next = |queue: &mut FairQueue<u64>| {
            let (user, work) = queue.pop().unwrap();
            queue.charge_user(&user, work);
            served_users.push(user);
        };
        for _ in 0..100 {
            queue.push(&eve, 200);
        }
        for _ in 0..3 {
            serve_next(&mut queue);
        }
        // web and app arrive later, and app causes as much work for each item as eve.
        for _ in 0..5 {
            queue.push(&web, 1);
            queue.push(&app, 200);
        }
        for _ in 0..12 {
            serve_next(&mut queue);
        }
        // web has caused little work so far, but that advantage does not last.
        for _ in 0..5 {
            queue.push(&web, 200);
        }
        for _ in 0..6 {
            serve_next(&mut queue);
        }
        let served_users = served_users.iter().map(|user| char::from(user[0]));
        assert_eq!(served_users.collect::<String>(), "eeeawwwwwaeaeaewaewew");
        while queue.pop().is_some() {}
        assert!(
            queue.peek().is_none()
                && queue.queues_by_user.is_empty()
                && queue.users_by_work.is_empty()
        );
    }
}
