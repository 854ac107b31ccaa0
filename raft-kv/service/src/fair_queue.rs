//! Fair queueing between users. The user who has caused the least work is served next, so a user
//! with many queued items delays only itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    lines: BTreeMap<Bytes, Line<T>>,
    /// The users in `lines`, those with the least work first.
    order: BTreeSet<(u64, Bytes)>,
    /// The accumulated work of the user who was served last. New users start from it, so that they
    /// are not preferred for long.
    last_turn: u64,
}

/// The queued items of one user, and the work that the user has caused.
#[derive(Debug)]
struct Line<T> {
    work: u64,
    waiting: VecDeque<T>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            lines: BTreeMap::new(),
            order: BTreeSet::new(),
            last_turn: 0,
        }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn push(&mut self, user: &Bytes, thing: T) {
        let line = self.lines.entry(user.clone()).or_insert_with(|| {
            // A new user starts at the current virtual time. Otherwise, a user who was idle could
            // monopolize the queue for a while.
            self.order.insert((self.last_turn, user.clone()));
            Line {
                work: self.last_turn,
                waiting: VecDeque::new(),
            }
        });
        line.waiting.push_back(thing);
    }

    /// The item that [`pop`](Self::pop) would return.
    pub(super) fn next(&mut self) -> Option<&T> {
        // An idle user is forgotten only when it is first in the order. Otherwise, it could reset
        // its work by letting its queue run empty.
        while let Some((_, user)) = self.order.first()
            && self.lines.get(user)?.waiting.is_empty()
        {
            self.lines.remove(user);
            self.order.pop_first();
        }

        let (_, user) = self.order.first()?;
        self.lines.get(user)?.waiting.front()
    }

    /// Removes the next item, and returns it with its user. Report its work with
    /// [`add_work`](Self::add_work).
    pub(super) fn pop(&mut self) -> Option<(Bytes, T)> {
        self.next()?;
        let (work, user) = self.order.first()?.clone();
        self.last_turn = work;
        let thing = self.lines.get_mut(&user)?.waiting.pop_front()?;
        Some((user, thing))
    }

    /// Adds the work that a user has caused, in any unit.
    pub(super) fn add_work(&mut self, user: &Bytes, work: u64) {
        if let Some(line) = self.lines.get_mut(user) {
            self.order.remove(&(line.work, user.clone()));
            line.work += work;
            self.order.insert((line.work, user.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_with_much_work_delays_only_itself() {
        let eve = "eve".into();
        let web = "web".into();
        let app = "app".into();
        let mut queue = FairQueue::default();
        let mut turns = Vec::new();
        let mut turn = |queue: &mut FairQueue<u64>| {
            let (user, work) = queue.pop().unwrap();
            queue.add_work(&user, work);
            turns.push(user);
        };
        for _ in 0..100 {
            queue.push(&eve, 200);
        }
        for _ in 0..3 {
            turn(&mut queue);
        }
        // web and app arrive later, and app causes as much work for each item as eve.
        for _ in 0..5 {
            queue.push(&web, 1);
            queue.push(&app, 200);
        }
        for _ in 0..12 {
            turn(&mut queue);
        }
        // web has caused little work so far, but that advantage does not last.
        for _ in 0..5 {
            queue.push(&web, 200);
        }
        for _ in 0..6 {
            turn(&mut queue);
        }
        let turns = turns.iter().map(|user| char::from(user[0]));
        assert_eq!(turns.collect::<String>(), "eeeawwwwwaeaeaewaewew");
        while queue.pop().is_some() {}
        assert!(queue.next().is_none() && queue.lines.is_empty() && queue.order.is_empty());
    }
}
