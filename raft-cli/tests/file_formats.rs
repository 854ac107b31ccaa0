//! Files and addresses as editors and other tools write them, and inputs that are too large.

use std::fs::OpenOptions;
use std::io::Write;

use tempfile::NamedTempFile;

use crate::common::{TestEnv, cli_command, run_without_cluster, split_words};
use crate::import_sync::{directory_with, sync_directory};

fn utf16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Creates a file that only its owner can read.
fn file_with(content: impl AsRef<[u8]>) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(content.as_ref()).unwrap();
    file
}

#[test]
fn commands_skip_a_byte_order_mark_and_name_utf16() {
    let env = TestEnv::new(1);
    for (line, text) in [
        ("txn", r#"{"then":[{"put":"a","value":"1"}]}"#),
        ("import", r#"{"key":"b","value":"2"}"#),
        ("shell", "put c 3\r\n\u{feff}put d 4"),
    ] {
        env.run_with_input(cli_command().arg(line), &format!("\u{feff}{text}\r\n"))
            .assert_exit_code(0);

        let file = file_with(utf16(text));
        let mut command = env.cli_command(&[line]);
        let output = command.stdin(file.reopen().unwrap()).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("it is UTF-16"), "{line}: {error}");
    }
    env.run_cli(&["range"])
        .assert_prints("a\t1\nb\t2\nc\t3\nd\t4\n");

    let file = file_with(utf16("{}"));
    let path = file.path().to_str().unwrap();
    for arguments in [["access", "set", path], ["--token-file", path, "ls"]] {
        env.run_cli(&arguments)
            .assert_fails_with(2)
            .assert_stderr_has("it is UTF-16");
    }
}

#[test]
fn only_a_file_of_one_line_loses_its_byte_order_mark() {
    let env = TestEnv::new(1);
    let lines_in_utf16 = utf16("a\nb\n");
    let cases: [(&str, &[u8], &[u8]); 5] = [
        ("line", b"\xef\xbb\xbftrue\r\n", b"true"),
        ("bare", b"\xef\xbb\xbftrue", b"true"),
        ("lines", b"\xef\xbb\xbfa\nb", b"\xef\xbb\xbfa\nb"),
        ("binary", b"\xff\xfe\0\0\x01", b"\xff\xfe\0\0\x01"),
        ("utf16", &lines_in_utf16, &lines_in_utf16),
    ];
    let config = directory_with(cases.map(|(name, content, _)| (name, content)));
    let stored = |name| env.run_cli(&["get", "-n", &format!("app/{name}")]);

    sync_directory(&env, &config, "--yes").assert_exit_code(0);
    for (name, _, value) in cases {
        assert_eq!(stored(name).stdout_bytes, value, "{name}");
    }

    let config = directory_with([("line", utf16("true\r\n"))]);
    sync_directory(&env, &config, "--yes")
        .assert_fails_with(2)
        .assert_stderr_has("line is UTF-16");
    sync_directory(&env, &config, "--yes --exact").assert_exit_code(0);
    assert_eq!(stored("line").stdout_bytes, utf16("true\r\n"));
}

#[test]
fn endpoints_may_be_urls_with_a_final_comma() {
    let env = TestEnv::new(1);
    let list = format!(" HTTP://{}/, ", env.endpoints());
    run_without_cluster(&["--endpoints", &list, "put", "a", "1"]).assert_prints("OK 2\n");
    run_without_cluster(&["--endpoints", ",", "get", "a"]).assert_fails_with(2);
}

#[test]
fn oversized_files_are_rejected() {
    let env = TestEnv::new(1);
    let file = file_with("");
    let sparse = OpenOptions::new().write(true).open(&file).unwrap();
    sparse.set_len(13 << 20).unwrap();

    for (line, status, limit) in [
        ("ls --token-file", 2, "1.0 MiB"),
        ("put a --file", 9, "1.5 MiB"),
        ("txn", 9, "12.0 MiB"),
        ("access set", 9, "12.0 MiB"),
    ] {
        env.run_with_input(cli_command().args(split_words(line)).arg(file.path()), "")
            .assert_fails_with(status)
            .assert_stderr_has(&format!("larger than {limit}"));
    }
}

#[test]
#[cfg(unix)]
fn pipe_that_is_no_backup_is_rejected_before_its_end() {
    use std::process::Stdio;

    let mut verify = cli_command();
    verify.args(split_words("snapshot verify -"));
    verify.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = verify.spawn().unwrap();

    let mut input = vec![0; 16 << 20];
    input[..2].copy_from_slice(b"\x1f\x8b");
    let written = child.stdin.take().unwrap().write_all(&input);

    let error = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    assert!(error.contains("compressed with gzip"), "{error}");
    assert_eq!(written.unwrap_err().kind(), std::io::ErrorKind::BrokenPipe);
}
