//! No file is uploaded, and no value is printed, unless the user has asked for it.

use std::fs;

use crate::common::{CliOutput, TestEnv, cli_command, split_words};
use crate::import_sync::{directory_with, sync_directory};

#[track_caller]
fn assert_fails_without_secret(output: &CliOutput) {
    assert_ne!(output.status, 0, "{output:?}");
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(!text.contains("4711"), "{output:?}");
}

#[test]
fn text_that_names_a_file_never_stores_that_file() {
    let env = TestEnv::new(1);
    let directory = directory_with([(".env", "\u{feff}4711\r\n")]);
    let run = |arguments: &[&str]| {
        env.run_with_input(cli_command().args(arguments).current_dir(&directory), "")
    };

    for text in ["@.env", "--file=.env", "--file"] {
        run(&["put", "title", text]).assert_fails_with(2);
        run(&["cas", "title", "old", text]).assert_fails_with(2);
        run(&["put", "--literal", "--", "text", text]).assert_exit_code(0);
        run(&["get", "-n", "text"]).assert_prints(text);
    }
    run(&["get", "title"]).assert_fails_with(3);

    for line in ["put a --file .env", "put a @.env --file"] {
        run(&split_words(line)).assert_exit_code(0);
        run(&["get", "-n", "a"]).assert_prints("\u{feff}4711\r\n");
    }
}

#[test]
fn failed_condition_prints_the_value_only_with_prev() {
    let env = TestEnv::new(1);
    env.run_cli(&["put", "a", "4711"]).assert_exit_code(0);

    for format in ["text", "json"] {
        for line in ["put a 1 --if-absent", "cas a 1 2", "delete a --if-rev 1"] {
            let output = env.run_cli(&split_words(&format!("{line} -o {format}")));
            assert_fails_without_secret(output.assert_exit_code(4));
        }
    }
    for line in ["put a 1 --if-absent", "delete a --if-rev 1"] {
        let output = env.run_cli(&split_words(&format!("{line} -o json --prev")));
        assert_eq!(output.json_lines()[0]["error"]["current"]["value"], "4711");
    }
}

#[test]
fn errors_in_the_input_quote_no_value() {
    let env = TestEnv::new(1);
    for (line, input) in [
        ("import", r#"{"key":"a","value":4711}"#),
        ("import", r#"{"key":"a","value":"","flags":"4711"}"#),
        ("import", r#"{"kvs":["4711"]}"#),
        ("import", r#""4711""#),
        ("txn", r#"{"then":[{"put":"a","value":4711.5}]}"#),
        ("txn", r#"{"if":[{"key":"a","is":"4711"}]}"#),
        ("txn", r#"{"then":["put a 4711"]}"#),
        (r#"txn {"then":[{"put":"a","value":"4711"}]}"#, ""),
        ("access set -", r#"{"users":{"web":"4711"}}"#),
        ("put a pin 4711", ""),
        ("-o json set a --4711", ""),
        ("cas a b pin 4711", ""),
        ("put a @4711", ""),
        ("shell", "put a pin 4711"),
        ("shell", r#"put a {"pin":4711,}"#),
    ] {
        let output = env.run_with_input(cli_command().args(split_words(line)), input);
        assert_fails_without_secret(output.assert_exit_code(2));
    }
    env.run_cli(&split_words("put a 1 --if-absend"))
        .assert_stderr_has("--if-absend");
}

#[test]
fn import_skips_what_git_ignores() {
    let env = TestEnv::new(1);
    let checkout = directory_with([
        (".git/info/exclude", "local\n"),
        (".gitignore", "\u{feff}.env\r\n*.key\r\n/config/build/\r\n"),
        ("config/.gitignore", "!public.key"),
        ("config/.ignore", "url"),
        ("config/.env", "4711"),
        ("config/build/a", "4711"),
        ("config/db/tls.key", "4711"),
        ("config/db/url", "x"),
        ("config/local", "4711"),
        ("config/public.key", "x"),
    ]);

    for (directory, line) in [
        ("", "import config/ --prefix app/"),
        ("config/db", "import .. --prefix app/ --sync --yes"),
    ] {
        let mut import = cli_command();
        import.current_dir(checkout.path().join(directory));
        env.run_with_input(import.args(split_words(line)), "")
            .assert_exit_code(0)
            .assert_stderr_has("skipped 4 paths that Git ignores");
        env.run_cli(&["ls"])
            .assert_prints("app/.ignore\napp/db/url\napp/public.key\n");
    }
}

#[test]
#[ignore = "needs git"]
fn import_follows_the_settings_of_git() {
    let env = TestEnv::new(1);
    let checkout = directory_with([
        (".git/HEAD", "ref: refs/heads/main"),
        (".git/objects/none", ""),
        (".git/refs/none", ""),
        (".git/config", "[include]\npath = more"),
        (
            ".git/more",
            "[core]\nignoreCase\nexcludesFile = \".git/my rules\"",
        ),
        (".git/my rules", "*.key\n/config/local"),
        (".gitignore", "*.pem"),
        ("config/B.PEM", "4711"),
        ("config/db/tls.key", "4711"),
        ("config/db/local", "x"),
        ("config/local", "4711"),
    ]);

    let mut import = cli_command();
    import.current_dir(checkout.path());
    env.run_with_input(import.args(split_words("import config --prefix app/")), "")
        .assert_exit_code(0);

    env.run_cli(&["ls"]).assert_prints("app/db/local\n");
}

#[test]
fn sync_fails_instead_of_deleting_the_key_of_an_ignored_file() {
    let env = TestEnv::new(1);
    let checkout = directory_with([(".git/HEAD", ""), ("build/a", "1"), ("build.txt", "1")]);
    let ignore = |rules| fs::write(checkout.path().join(".gitignore"), rules).unwrap();
    sync_directory(&env, &checkout, "--yes").assert_exit_code(0);

    for rules in ["build/", "*.txt"] {
        ignore(rules);
        sync_directory(&env, &checkout, "--yes")
            .assert_exit_code(2)
            .assert_stderr_has("exists, but Git ignores its file");
        env.run_cli(&["range", "--count"]).assert_prints("2\n");
    }

    // Both suggestions of the hint work.
    ignore("*.txt\n!build.txt");
    sync_directory(&env, &checkout, "--yes").assert_prints("nothing to change\n");
    ignore("build/");
    env.run_cli(&["delete", "app/build/a"]).assert_exit_code(0);
    sync_directory(&env, &checkout, "--yes").assert_exit_code(0);
}

#[test]
fn import_follows_gitignore_without_a_repository_and_stops_if_it_cannot_read_it() {
    let env = TestEnv::new(1);
    let copy = directory_with([(".gitignore", ".env"), ("db/.env", "4711"), ("db/url", "x")]);
    sync_directory(&env, &copy, "--yes")
        .assert_exit_code(0)
        .assert_stderr_has("that Git ignores");

    for file in ["db/.gitignore", ".gitignore"] {
        fs::write(copy.path().join(file), b"\xff\xfe.\0e\0n\0v\0").unwrap();
        sync_directory(&env, &copy, "--yes").assert_stderr_has(".gitignore: it is UTF-16");
    }
    env.run_cli(&["range", "--count"]).assert_prints("1\n");
}
