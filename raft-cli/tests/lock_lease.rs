//! Locks that use an existing lease (`lock --lease`), and semaphores (`lock --limit`).

use std::process::Stdio;

use serde_json::json;
use xtask_process::{Process, Signal};

use crate::common::{Ran, WAIT_TIMEOUT, World, wait_until, words};

fn cli(world: &World, line: &str) -> Ran {
    world.cli(&words(line))
}

fn grant(world: &World, ttl: &str) -> String {
    world.cli(&["lease", "grant", ttl]).out.trim().to_owned()
}

fn queue_length(world: &World) -> String {
    cli(world, "range --prefix job/ --count")
        .out
        .trim()
        .to_owned()
}

#[test]
fn a_lock_outlives_its_process_and_both_steps_can_be_repeated() {
    let world = World::new(1);
    let lease = grant(&world, "1h");
    let lock = format!("lock job --lease {lease}");
    let fenced = format!("put a 1 --if-lock job/{lease}:2");

    cli(&world, &lock).ok("2\n");
    cli(&world, &format!("{lock} --try")).ok("2\n");
    cli(&world, "lock job --try -- true")
        .fails(124)
        .says("asked at 2");
    cli(&world, &fenced).exits(0);

    cli(&world, &format!("{lock} --release")).ok("released\n");
    cli(&world, &format!("{lock} --release")).ok("not held\n");
    cli(&world, &fenced).exits(4);

    cli(&world, &format!("lease revoke {lease}")).ok("0\n");
    cli(&world, &lock).fails(3).says("there is no lease");
    cli(&world, &format!("{lock} --release")).ok("not held\n");
}

#[test]
fn giving_up_leaves_the_queue_and_keeps_the_lease() {
    let world = World::new(1);
    cli(&world, &format!("lock job --lease {}", grant(&world, "1h"))).exits(0);
    let lease = grant(&world, "1h");
    let lock = format!("lock job --lease {lease}");

    cli(&world, &format!("{lock} --try")).fails(4);
    cli(&world, &format!("{lock} --wait 100ms")).fails(5);
    assert_eq!(queue_length(&world), "1");

    let mut waiter = Process::start(&mut world.command(&words(&lock))).unwrap();
    wait_until("it waits", || queue_length(&world) == "2");
    waiter.signal(Signal::TERM).unwrap();
    assert_eq!(waiter.wait(WAIT_TIMEOUT).unwrap().code(), Some(143));
    assert_eq!(queue_length(&world), "1");
    cli(&world, &format!("lease keep-alive {lease}")).exits(0);
}

#[test]
fn a_waiter_renews_its_lease() {
    let world = World::new(1);
    let first = format!("lock job --lease {}", grant(&world, "1h"));
    cli(&world, &first).exits(0);

    let second = format!("lock job --lease {}", grant(&world, "3s"));
    let mut waiter = Process::start(world.command(&words(&second)).stdout(Stdio::null())).unwrap();
    wait_until("it waits", || queue_length(&world) == "2");
    let before = world.cluster.requests(1);
    wait_until("it renews", || world.cluster.requests(1) > before + 3);

    cli(&world, &format!("{first} --release")).exits(0);
    assert!(waiter.wait(WAIT_TIMEOUT).unwrap().success());
}

#[test]
fn a_semaphore_has_several_holders_with_one_limit() {
    let world = World::new(1);
    for _ in 0..2 {
        let lock = format!("lock job --limit 2 --lease {}", grant(&world, "1h"));
        cli(&world, &lock).exits(0);
    }

    cli(&world, "lock job --limit 2 --try")
        .fails(4)
        .says("all 2 slots are held");
    cli(&world, "lock job")
        .fails(9)
        .says("with the limit 2, not 1");
    cli(&world, "lock job --limit 3 -- true").fails(125);

    assert_eq!(cli(&world, "locks").out.matches("job   holds").count(), 2);
    let listed = &cli(&world, "-o json locks").json()[0]["locks"][0];
    assert_eq!(listed["limit"], json!(2));
    assert_eq!(listed["holders"][1]["token"], json!(3));
    assert_eq!(listed["waiting_count"], json!(0));
}

#[test]
fn the_hint_for_a_denied_lock_allows_it() {
    let world = World::new(1);
    world.cluster.set_user("admin");
    world
        .shell(&[], "user add ci --allow rw:job\naccess close")
        .exits(0);

    world.cluster.set_user("ci");
    for line in ["lock job -- true", "lock job --limit 2 --try -- true"] {
        cli(&world, line)
            .fails(125)
            .says("user allow ci 'rw:job/*'");
    }

    world.cluster.set_user("admin");
    cli(&world, "user allow ci rw:job/*").exits(0);
    world.cluster.set_user("ci");
    cli(&world, "lock job -- true").ok("");
    cli(&world, "lock job --limit 2 --try -- true").ok("");
}
