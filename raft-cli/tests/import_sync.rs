//! `import --sync`, and directories as input.

use std::fs;
use std::process::Stdio;

use serde_json::json;
use tempfile::TempDir;
use xtask_process::Process;

use crate::common::{CliOutput, TestEnv, cli_command, split_words, wait_until};
use crate::history::put_numbered_keys;

/// A directory with these files.
pub(crate) fn directory_with<P: AsRef<str>>(
    files: impl IntoIterator<Item = (P, impl AsRef<[u8]>)>,
) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = directory.path().join(path.as_ref());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    directory
}

pub(crate) fn sync_directory(env: &TestEnv, directory: &TempDir, options: &str) -> CliOutput {
    let line = format!("import . --sync --prefix app/ {options}");
    env.run_with_input(
        cli_command()
            .args(split_words(line.trim()))
            .current_dir(directory),
        "",
    )
}

fn sync_piped(env: &TestEnv, prefix: &str, input: &str) -> CliOutput {
    env.run_with_input(
        cli_command().args(["import", "--sync", "--yes", "--prefix", prefix]),
        input,
    )
}

fn current_revision(env: &TestEnv) -> u64 {
    env.run_cli(&split_words("-o json range --count"))
        .json_lines()[0]["revision"]
        .as_u64()
        .unwrap()
}

#[test]
fn sync_applies_a_directory_in_one_revision_and_is_idempotent() {
    let env = TestEnv::new(1);
    let before = "put app/old 1\nput app/conf $'a\\x0ab\\x0a'\nput app/same 3\nput app-dev/a 4";
    env.run_shell(&[], before).assert_exit_code(0);
    let config = directory_with([
        ("conf", "a\nc\n"),
        ("db/url", "x"),
        ("same", "3"),
        (".git/config", "secret"),
        ("db/.gitignore", "*~"),
    ]);

    let preview = "change\tapp/conf\n--- app/conf\n+++ app/conf\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n\
                   create\tapp/db/url\tx\ndelete\tapp/old\t1\n";
    assert!(
        sync_directory(&env, &config, "--dry-run --values")
            .assert_exit_code(4)
            .stdout
            .starts_with(preview)
    );
    sync_directory(&env, &config, "")
        .assert_exit_code(2)
        .assert_stderr_has("--yes");
    assert_eq!(current_revision(&env), 5);

    let synced = sync_directory(&env, &config, "--yes --values");
    assert!(
        synced
            .assert_exit_code(0)
            .stdout
            .starts_with(&format!("{preview}OK 6;"))
    );
    env.run_cli(&["ls"])
        .assert_prints("app-dev/a\napp/conf\napp/db/url\napp/same\n");

    sync_directory(&env, &config, "--yes").assert_prints("nothing to change\n");
    sync_directory(&env, &config, "--dry-run").assert_prints("nothing to change\n");
    assert_eq!(current_revision(&env), 6);
}

#[test]
fn sync_preview_escapes_control_characters_and_shortens_binary_values() {
    let env = TestEnv::new(1);
    let config = directory_with([("a", &b"\x1b[2K\n"[..]), ("b", &[0xff; 100_000])]);

    let preview = sync_directory(&env, &config, "--dry-run --values").stdout;
    assert!(preview.starts_with("create\tapp/a\t\\x1b[2K\\x0a\n"));
    assert!(preview.len() < 1000, "{} bytes", preview.len());
}

#[test]
fn without_a_terminal_changes_are_listed_without_values_unless_requested() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/changed secret1\nput app/deleted secret2")
        .assert_exit_code(0);
    let config = directory_with([("changed", "secret3"), ("created", "secret4")]);
    let assert_keys_only = |output: CliOutput| {
        let text = output.stdout + &output.stderr;
        assert!(text.contains("app/changed"), "{text}");
        assert!(!text.contains("secret"), "{text}");
    };

    for options in ["--dry-run", "--dry-run -o json", "", "--yes"] {
        assert_keys_only(sync_directory(&env, &config, options));
    }
    for command in ["diff --from 3", "history", "revert --to 3 --dry-run"] {
        for format in ["text", "json"] {
            let line = format!("{command} --prefix app/ -o {format}");
            assert_keys_only(env.run_cli(&split_words(&line)));
            let requested = env.run_cli(&split_words(&format!("{line} --values")));
            assert!(requested.stdout.contains("secret3"), "{line}");
        }
    }
    assert_keys_only(env.run_cli(&split_words("revert --prefix app/ --to 3 --yes")));
}

#[test]
fn the_hints_of_a_sync_keep_its_options() {
    let env = TestEnv::new(1);
    let config = directory_with([("a", "1\n")]);

    sync_directory(&env, &config, "--dry-run --keys-only --exact")
        .assert_stderr_has("--keys-only --exact");
    let synced = sync_directory(&env, &config, "--yes --keys-only").stdout;
    assert!(synced.contains("--to 1 --keys-only"), "{synced}");
}

#[test]
fn only_a_text_file_of_one_line_loses_its_line_ending() {
    let env = TestEnv::new(1);
    let cases: [(&str, &[u8], &str); 7] = [
        ("unix", b"true\n", "true"),
        ("windows", b"a\tb \r\n", "a\tb "),
        ("blank", b"\n", ""),
        ("bare", b"true", "true"),
        ("lines", b"a\nb\n", "a\nb\n"),
        ("blank-line", b"a\n\n", "a\n\n"),
        ("binary", b"\x01\x02\n", "\x01\x02\n"),
    ];
    let config = directory_with(cases.map(|(name, content, _)| (name, content)));
    let stored = |name| env.run_cli(&["get", "-n", &format!("app/{name}")]).stdout;

    sync_directory(&env, &config, "--yes").assert_exit_code(0);
    for (name, _, value) in cases {
        assert_eq!(stored(name), value, "{name}");
    }
    sync_directory(&env, &config, "--yes").assert_prints("nothing to change\n");

    sync_directory(&env, &config, "--yes --exact").assert_exit_code(0);
    for (name, content, _) in cases {
        assert_eq!(stored(name).as_bytes(), content, "{name}");
    }
}

#[test]
fn an_empty_subdirectory_stops_the_sync_unless_git_keeps_it() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/shared/a 1").assert_exit_code(0);
    let config = directory_with([("url", "x")]);
    let submodule = config.path().join("shared");
    let assert_rejected = || {
        sync_directory(&env, &config, "--yes")
            .assert_fails_with(2)
            .assert_stderr_has("git submodule update");
        assert_eq!(current_revision(&env), 2);
    };

    fs::create_dir(&submodule).unwrap();
    assert_rejected();
    fs::write(submodule.join(".git"), "gitdir: elsewhere").unwrap();
    assert_rejected();

    fs::write(submodule.join(".gitkeep"), "").unwrap();
    sync_directory(&env, &config, "--yes").assert_exit_code(0);
    env.run_cli(&["ls"]).assert_prints("app/url\n");
}

#[test]
#[cfg(unix)]
fn the_hint_for_a_kubernetes_volume_names_its_current_version() {
    let env = TestEnv::new(1);
    let volume = directory_with([("..2027_01_04/a", "1")]);
    std::os::unix::fs::symlink("..2027_01_04", volume.path().join("..data")).unwrap();
    std::os::unix::fs::symlink("..data/a", volume.path().join("a")).unwrap();

    sync_directory(&env, &volume, "--yes").assert_stderr_has("$(realpath ./..data)");
    let current = volume.path().join("..data").canonicalize().unwrap();
    env.run_cli(&["import", current.to_str().unwrap(), "--prefix", "app/"])
        .assert_exit_code(0);
    env.run_cli(&["ls"]).assert_prints("app/a\n");
}

#[test]
fn sync_restores_a_prefix_from_an_export() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/a 1\nput other 2")
        .assert_exit_code(0);
    let export = env.run_cli(&["export"]).stdout;
    env.run_shell(&[], "delete app/a\nput app/b 3\nput other 4")
        .assert_exit_code(0);

    sync_piped(&env, "app/", &export)
        .assert_exit_code(0)
        .assert_stderr_has("are ignored: 1");
    env.run_cli(&["range"])
        .assert_prints("app/a\t1\nother\t4\n");
}

#[test]
fn sync_takes_keys_in_any_order_but_each_only_once() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/a 1\nput app/b 2\nput app/c 3")
        .assert_exit_code(0);
    let unsorted = r#"{"key":"app/c","value":"3"}
        {"key":"outside","value":"1"}
        {"key":"app/a","value":"1"}"#;

    sync_piped(&env, "app/", &unsorted.repeat(2))
        .assert_exit_code(2)
        .assert_stderr_has("more than once");

    let synced = sync_piped(&env, "app/", unsorted);
    let printed = &synced.assert_exit_code(0).stdout;
    assert!(printed.starts_with("delete\tapp/b\nOK 5;"), "{printed}");
}

#[test]
fn a_change_after_the_dry_run_stops_the_sync() {
    let env = TestEnv::new(1);
    let config = directory_with([("a", "1")]);
    let dry = sync_directory(&env, &config, "--dry-run -o json");
    assert_eq!(
        dry.assert_exit_code(4).json_lines()[1]["preview_revision"],
        json!(1)
    );

    env.run_cli(&split_words("put app/b 2")).assert_exit_code(0);
    sync_directory(&env, &config, "--yes --if-unchanged-since 1")
        .assert_exit_code(4)
        .assert_stderr_has("nothing was changed");
    env.run_cli(&["ls"]).assert_prints("app/b\n");
}

#[test]
fn keys_with_a_lease_are_neither_deleted_nor_replaced() {
    let env = TestEnv::new(1);
    env.run_cli(&split_words("put app/worker up --ttl 1h"))
        .assert_exit_code(0);

    let synced = sync_directory(&env, &directory_with([("a", "1")]), "--yes");
    assert!(
        synced
            .assert_exit_code(0)
            .stdout
            .contains("skip\tapp/worker\n")
    );
    sync_directory(&env, &directory_with([("worker", "down")]), "--yes")
        .assert_exit_code(9)
        .assert_stderr_has("with a lease");
    env.run_cli(&["range"])
        .assert_prints("app/a\t1\napp/worker\tup\n");
}

#[test]
fn sync_rejects_empty_incomplete_or_mismatched_input() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/a 1\nput app/db/b 2")
        .assert_exit_code(0);
    let narrow = env.run_cli(&split_words("export --prefix app/db/")).stdout;
    let two_narrow = narrow.clone() + &env.run_cli(&split_words("export --prefix app/x/")).stdout;
    let list = env.run_cli(&split_words("-o json range --limit 1")).stdout;
    let truncated = narrow.trim_end().rsplit_once('\n').unwrap().0;

    for (prefix, input, message) in [
        ("app/", "", "is empty"),
        ("app/", "a = 1", "is not valid"),
        ("app/", r#"{"key":"ap/a","value":"1"}"#, "has no key under"),
        ("app/", &narrow, "use --prefix app/db/"),
        ("app/", &two_narrow, "use --prefix app/db/"),
        ("staging/", &narrow, "does not rename them"),
        ("app/", &list, "may be incomplete"),
        ("app/db/", truncated, "is truncated"),
        ("app", r#"{"key":"app/a","value":"1"}"#, "use --prefix app/"),
    ] {
        sync_piped(&env, prefix, input)
            .assert_fails_with(2)
            .assert_stderr_has(message);
    }
    sync_directory(&env, &directory_with([(".gitkeep", "")]), "--yes")
        .assert_fails_with(2)
        .assert_stderr_has("has no key under");
    assert_eq!(current_revision(&env), 3);
}

#[test]
#[cfg(unix)]
fn import_rejects_symbolic_links_and_the_git_directory() {
    let env = TestEnv::new(1);
    let config = directory_with([("a", "1"), (".git/config", "secret")]);
    let mut import = cli_command();
    import
        .args(split_words("import .git --prefix app/"))
        .current_dir(&config);
    env.run_with_input(&mut import, "")
        .assert_fails_with(2)
        .assert_stderr_has("Git's own files");

    let secrets = directory_with([("keys/id", "secret")]);
    std::os::unix::fs::symlink(&secrets, config.path().join("b")).unwrap();
    for path in ["b/", "b/keys"] {
        let mut import = cli_command();
        import
            .args(["import", path, "--prefix", "app/"])
            .current_dir(&config);
        env.run_with_input(&mut import, "")
            .assert_fails_with(2)
            .assert_stderr_has("symbolic link");
    }
    sync_directory(&env, &config, "--yes")
        .assert_fails_with(2)
        .assert_stderr_has("symbolic link");
    assert_eq!(current_revision(&env), 1);
}

#[test]
fn sync_rejects_changes_too_large_for_one_revision() {
    let env = TestEnv::new(1);
    let large = vec![0; 1 << 20];
    let config = directory_with([("a", &large), ("b", &large)]);
    for options in ["--yes", "--dry-run"] {
        sync_directory(&env, &config, options)
            .assert_exit_code(9)
            .assert_stderr_has("one revision takes at most");
    }

    let too_large = directory_with([("a", vec![0; 2 << 20])]);
    sync_directory(&env, &too_large, "--yes")
        .assert_fails_with(9)
        .assert_stderr_has("larger than a value");
    assert_eq!(current_revision(&env), 1);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_reader_sees_all_or_none_of_5000_changes_even_if_the_sync_is_killed() {
    let env = TestEnv::new(1);
    let before = put_numbered_keys(&env, 5000, 1);
    let config = directory_with((0..5000).map(|number| (format!("{number:05}"), "new")));
    let changed = || {
        env.run_cli(&split_words("range --prefix app/"))
            .stdout
            .matches("new")
            .count()
    };

    // Each attempt is killed one request later, until one has written.
    for requests in 1..1000 {
        let killed_at = env.cluster.requests(1) + requests;
        let mut command = env.cli_command(&split_words("import . --sync --prefix app/ --yes"));
        let mut process =
            Process::start(command.current_dir(&config).stdout(Stdio::null())).unwrap();
        wait_until("it has sent its requests", || {
            env.cluster.requests(1) >= killed_at || process.reap().unwrap().is_some()
        });
        drop(process);

        match changed() {
            0 => {}
            5000 => break,
            some => panic!("{some} keys have changed"),
        }
    }
    assert_eq!(current_revision(&env), before + 1);
}
