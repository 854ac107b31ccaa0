//! `raft-cli` fails instead of silently ignoring some of its input or skipping work.
#![cfg(unix)]

use std::io::{Seek, Write};

use crate::common::{World, alone, words};

/// Runs a command whose standard output is a closed pipe. Returns its exit status and standard
/// error.
fn without_reader(world: &World, line: &str, input: &str) -> (i32, String) {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input.as_bytes()).unwrap();
    file.rewind().unwrap();
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // A process that another test is starting may still hold the read end of the pipe.
    while writer.write(b"x").is_ok() {}

    let mut command = world.command(&words(line));
    let ended = command.stdin(file).stdout(writer).output().unwrap();
    (
        ended.status.code().unwrap(),
        String::from_utf8(ended.stderr).unwrap(),
    )
}

#[test]
fn the_shell_names_the_first_line_that_it_has_not_run() {
    let world = World::new(1);

    let (status, err) = without_reader(&world, "shell", "put a 1\n\nput b 2\n");
    assert!(status == 1 && err.contains("line 3: the output"), "{err}");
    world.cli(&["ls"]).ok("a\n");

    assert_eq!(without_reader(&world, "shell", "ls\n# end\n").0, 0);
}

#[test]
fn a_closed_output_hides_no_failure() {
    let world = World::new(1);
    world.cluster.set_user("admin");
    world.cli(&["put", "a", &"v".repeat(70_000)]).exits(0);
    let lease = world.cli(&words("lease grant 1h")).out;
    let keep_alive = format!("lease keep-alive {} --repeat", lease.trim());

    for (line, expected) in [
        ("cas a old new", 4),
        ("elect --observe e --once", 3),
        ("lock l", 1),
        ("lease grant 1h", 1),
        (&keep_alive, 1),
        ("user token admin", 1),
        ("watch a -- true", 1),
    ] {
        let (status, err) = without_reader(&world, line, "");
        assert_eq!(status, expected, "{line}: {err}");
    }
}

#[test]
fn no_command_swallows_the_input_of_the_shell() {
    let world = World::new(1);
    for line in ["put a @/dev/stdin", "import /dev/fd/0", "snapshot verify -"] {
        let ran = world.shell(&[], &format!("{line}\nrange --count\n"));
        assert_eq!(ran.exits(2).says("give a FILE").out, "0\n");
    }
}

#[test]
fn the_shell_keeps_an_escaped_space_at_the_end_of_a_line() {
    World::new(1)
        .shell(&[], "put a b\\ \r\nget a")
        .ok("OK 2\nb \n");
}

#[test]
fn a_repeated_field_is_refused() {
    let world = World::new(1);
    world.cluster.set_user("admin");
    for (line, input) in [
        ("import", r#"{"key":"a","value":"1","key":"b","value":"2"}"#),
        ("access set -", r#"{"users":{"a":{},"a":{}}}"#),
    ] {
        let ran = world.run(&mut world.command(&words(line)), input);
        ran.fails(2).says("duplicate");
    }
}

#[test]
fn the_rest_of_a_value_is_no_command() {
    let world = World::new(1);
    for script in ["put a '\nput b 1\n'", "put a \\\nput b 1"] {
        world
            .shell(&[], script)
            .fails(2)
            .says("no later line was run");
    }
}

#[test]
fn an_option_without_an_effect_on_json_is_refused() {
    alone(&words("-o json get -n a")).exits(2).says("no effect");
    alone(&words("-o json watch a --prev -- true"))
        .exits(2)
        .says("leave out --prev");
}
