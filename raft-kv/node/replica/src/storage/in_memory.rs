//! The storage of a state that has nothing but its snapshot.

use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;

use raft_node_machine::Hosted;

use super::Storage;

/// The storage of a state machine that is in memory, and writes all of its state to a snapshot.
pub struct InMemory<M>(PhantomData<fn() -> M>);

impl<M> Default for InMemory<M> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<M> fmt::Debug for InMemory<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InMemory")
    }
}

impl<M: Hosted> Storage for InMemory<M> {
    type Machine = M;
    type Output = M::Output;
    type Image = M::Image;
    type Job = Infallible;
    type JobResult = Infallible;
    type Object = Infallible;
    type Base = Infallible;

    fn image(machine: &M) -> Self::Image {
        machine.image()
    }
}
