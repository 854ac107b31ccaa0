//! State machines on disk, on real nodes. The tests use the database of the example `redb`.

mod cluster;
#[path = "../../examples/redb.rs"]
#[allow(dead_code, reason = "the tests have their own `main`")]
mod example;
mod faulty;

mod damage;
mod failures;
mod images;
mod operations;
mod restart;
mod slow;
