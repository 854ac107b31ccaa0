//! The requests of the clients and their responses, with times.

use std::collections::BTreeMap;

/// Identifies an operation within its history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OperationId(pub u64);

/// A request of a client, with its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation<I, O> {
    /// The number of the operation in its history.
    pub id: OperationId,
    /// The client that sent the request. Only used in messages.
    pub client: u64,
    /// The request.
    pub input: I,
    /// The time of the request.
    pub invoked: u64,
    /// The response, if there is one.
    pub outcome: Outcome<O>,
}

/// The outcome of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome<O> {
    /// The client got a response.
    Returned {
        /// The response.
        output: O,
        /// The time of the response.
        at: u64,
    },
    /// The client got no response. The operation may take effect at any time after the request, or
    /// never.
    Unknown,
}

impl<I, O> Operation<I, O> {
    /// Returns the response, if there is one.
    #[must_use]
    pub fn output(&self) -> Option<&O> {
        match &self.outcome {
            Outcome::Returned { output, .. } => Some(output),
            Outcome::Unknown => None,
        }
    }

    /// Returns the time of the response, if there is one.
    #[must_use]
    pub fn returned(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Returned { at, .. } => Some(at),
            Outcome::Unknown => None,
        }
    }
}

/// The operations of a run.
///
/// All times are from one clock, for example virtual nanoseconds or event numbers. Event numbers
/// find more violations, because a response and a request at the same time count as overlapping.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History<I, O> {
    operations: BTreeMap<OperationId, Operation<I, O>>,
    next: u64,
}

impl<I, O> Default for History<I, O> {
    fn default() -> Self {
        Self {
            operations: BTreeMap::new(),
            next: 0,
        }
    }
}

impl<I, O> History<I, O> {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a request. Its outcome is unknown until [`Self::complete`] is called.
    pub fn invoke(&mut self, client: u64, input: I, at: u64) -> OperationId {
        let id = OperationId(self.next);
        self.next += 1;

        self.operations.insert(
            id,
            Operation {
                id,
                client,
                input,
                invoked: at,
                outcome: Outcome::Unknown,
            },
        );
        id
    }

    /// Records a response.
    ///
    /// # Panics
    ///
    /// Panics if the operation already has a response, was removed by [`Self::never_applied`], or
    /// started after `at`.
    pub fn complete(&mut self, id: OperationId, output: O, at: u64) {
        let operation = self
            .operations
            .get_mut(&id)
            .unwrap_or_else(|| panic!("{id:?} is not in this history"));

        assert!(
            operation.output().is_none() && operation.invoked <= at,
            "{id:?}, invoked at {}, cannot be answered at {at}: {:?}",
            operation.invoked,
            operation.returned()
        );

        operation.outcome = Outcome::Returned { output, at };
    }

    /// Removes an operation that was certainly not applied, and never will be. Also call it for
    /// reads without a response.
    pub fn never_applied(&mut self, id: OperationId) {
        self.operations.remove(&id);
    }

    /// Returns the operations in the order in which they were recorded.
    pub fn operations(&self) -> impl Iterator<Item = &Operation<I, O>> {
        self.operations.values()
    }

    /// Returns an operation.
    #[must_use]
    pub fn operation(&self, id: OperationId) -> Option<&Operation<I, O>> {
        self.operations.get(&id)
    }

    /// Returns the number of operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns whether there are no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }
}
