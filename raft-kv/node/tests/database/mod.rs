//! State machines on disk, on real nodes. The tests use the database of the example `redb`.

mod cluster;
#[path = "../../examples/redb.rs"]
#[allow(dead_code, reason = "the tests have their own `main`")]
mod example;
mod faulty_database;

mod backup_upgrade_divergence;
mod corruption;
mod failures;
#[cfg(target_os = "linux")]
mod full_disks;
mod images;
mod import;
mod requests;
mod restart;
mod slow_commands;
