//! The result of a check.

use std::fmt;

use super::{Model, Operation, OperationId};

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum Verdict {
    /// An order explains every response.
    Linearizable,
    /// No order explains every response.
    NotLinearizable(Box<Violation>),
    /// The budget was used up. This does not count as success.
    Inconclusive {
        /// The number of steps that the search took.
        steps: u64,
    },
}

impl Verdict {
    /// Returns whether an order was found.
    #[must_use]
    pub fn is_linearizable(&self) -> bool {
        *self == Verdict::Linearizable
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable => f.write_str("linearizable"),
            Verdict::NotLinearizable(violation) => violation.fmt(f),
            Verdict::Inconclusive { steps } => {
                write!(f, "inconclusive: no verdict within {steps} steps")
            }
        }
    }
}

/// An explanation why there is no order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The explanation in one sentence.
    pub reason: String,
    /// The longest order that the search found.
    pub placed: Vec<Line>,
    /// The operations that could be next. None of them fits. The one with the earliest response is
    /// first.
    pub rejected: Vec<Line>,
}

/// A description of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    /// The number of the operation in its history.
    pub id: OperationId,
    /// The client that sent the request.
    pub client: u64,
    /// The request and the response.
    pub text: String,
    /// The time of the request.
    pub invoked: u64,
    /// The time of the response, if there is one.
    pub returned: Option<u64>,
}

impl Line {
    pub(super) fn of<M: Model>(model: &M, operation: &Operation<M::Input, M::Output>) -> Self {
        Self {
            id: operation.id,
            client: operation.client,
            text: model.describe(&operation.input, operation.output()),
            invoked: operation.invoked,
            returned: operation.returned(),
        }
    }
}

/// The number of placed operations that a message shows. The ones before them are rarely of
/// interest.
const PLACED_SHOWN: usize = 12;

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not linearizable: {}", self.reason)?;

        let hidden = self.placed.len().saturating_sub(PLACED_SHOWN);
        if !self.placed.is_empty() {
            f.write_str("\nin this order:")?;
        }
        if hidden > 0 {
            write!(f, "\n  … {hidden} before these")?;
        }
        for line in self.placed.iter().skip(hidden) {
            write!(f, "\n  {line}")?;
        }

        f.write_str("\nnone of these fits:")?;
        for line in &self.rejected {
            write!(f, "\n  {line}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Line {
            client,
            text,
            invoked,
            ..
        } = self;

        match self.returned {
            Some(returned) => write!(f, "{client:>3}  {text:<48} [{invoked}..{returned}]"),
            None => write!(f, "{client:>3}  {text:<48} [{invoked}..?]"),
        }
    }
}
