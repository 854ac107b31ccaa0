//! The target `sqlite`: commands, SQL, and the files that raft-sqlite imports. Only our own code
//! guides the fuzzer, and not that of SQLite.

use std::fs;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

use bytes::Bytes;
use raft_net_tcp::Client;
use raft_node_database::DATABASE_DIR;
use raft_node_protocol::wire::{ProtocolVersion, encode_request};
use raft_node_protocol::{Command, Opaque, OpaqueCommand, Request};
use raft_sqlite::rusqlite::limits::Limit;
use raft_sqlite::rusqlite::{self, Connection};
use raft_sqlite::{Error, Exit, NodeConfig, Source, Sqlite};
use tempfile::{NamedTempFile, tempdir};

use crate::input::{self, numbered, overwrite, split_number};
use crate::parser::Parser;
use crate::running_node::{self, FIXED_BYTES, Node, RUNTIME, RunningNode};

pub(crate) const PARSERS: &[Parser] = &[
    Parser {
        name: "command",
        check: send_command,
        seeds: command_seeds,
        fixed_bytes: FIXED_BYTES,
    },
    Parser {
        name: "sql",
        check: run_sql,
        seeds: || {
            scripts()
                .map(|script| input::join(script.lines()))
                .collect()
        },
        fixed_bytes: FIXED_BYTES,
    },
    Parser {
        name: "file",
        check: import_file,
        seeds: || scripts().map(file_of).collect(),
        fixed_bytes: FIXED_BYTES,
    },
    Parser {
        name: "directory",
        check: import_directory,
        seeds: directory_seeds,
        fixed_bytes: FIXED_BYTES,
    },
];

/// The step limit of a command. With higher limits, an input could rightly take minutes.
const STEPS_MAX: u32 = 100_000;
const QUOTA_BYTES: u64 = 8 << 20;
/// A read may rightly hold many values of 256 MiB, which is more than libFuzzer allows.
const READ_VALUE_BYTES_MAX: i32 = 64 << 10;
/// The part of a node's file that one input replaces.
const CHUNK_BYTES: usize = 512;

static NODE: Mutex<Option<RunningNode<Sqlite>>> = Mutex::new(None);

/// The names and contents of the files that a node has left in a crash.
static CRASHED: LazyLock<Vec<(String, Vec<u8>)>> = LazyLock::new(|| {
    let running = RUNTIME.block_on(RunningNode::start(start));
    RUNTIME
        .block_on(running.node.migrate(&["CREATE TABLE t (x)"]))
        .unwrap();

    let dir = running_node::config(&running.home)
        .data_dir
        .join(DATABASE_DIR);
    let names = ["", "-wal", "-checkpoint"].map(|suffix| format!("data.sqlite{suffix}"));
    let read = |name: String| Some((name.clone(), fs::read(dir.join(name)).ok()?));
    let files = names.into_iter().filter_map(read).collect();

    RUNTIME.block_on(running_node::stop(&running.node));
    files
});

async fn start(config: NodeConfig) -> Sqlite {
    let node = Sqlite::start(config).await.unwrap();
    node.step_limit(STEPS_MAX).quota(QUOTA_BYTES)
}

impl Node for Sqlite {
    async fn reports_status(&self) -> bool {
        self.status().await.is_ok()
    }

    fn stop(&self) {
        Sqlite::stop(self);
    }

    async fn ended(&self) -> Exit {
        Sqlite::ended(self).await
    }
}

/// The seed scripts, with one statement on each line.
fn scripts() -> impl Iterator<Item = &'static str> {
    include_str!("../seeds/scripts.sql").split("\n\n")
}

/// Sends the input as a command, which lacks the limits at its end.
fn send_command(input: &[u8]) -> Option<()> {
    // Such a byte could begin the varint of the step limit, and so multiply it.
    if *input.last()? >= 0x80 {
        return None;
    }

    let command = postcard::to_extend(&(STEPS_MAX, QUOTA_BYTES), input.to_vec()).unwrap();
    let operation = OpaqueCommand {
        version: 1,
        command: command.into(),
    };
    let request = Request::<Opaque>::Write(Command {
        session: 1,
        ..Command::without_session(operation)
    });

    let body = encode_request(&request, ProtocolVersion::NEWEST)
        .concat()
        .into();
    RunningNode::with(&NODE, start, async |node| {
        let address = node.control().local_addr().to_string();
        let client = Client::connect(&address, &running_node::dial(Bytes::new()))
            .await
            .ok()?;
        running_node::send::<Opaque>(&client, "", [body], |_| {}).await
    })
}

/// See `raft-kv/node/sqlite/src/command.rs`.
fn command_seeds() -> Vec<Vec<u8>> {
    let sql = "SELECT ?, ?, ?, ?, ?, datetime('now'), random()";
    let params = (
        5_u8,
        0_u8,
        (1_u8, -2_i64),
        (2_u8, 0.5_f64),
        (3_u8, "t"),
        (4_u8, "b"),
    );
    let transaction = postcard::to_stdvec(&(0_u8, vec![(sql, params, Some(1_u64))]));
    let migration = |script| postcard::to_stdvec(&(1_u8, 1_u32, script, rusqlite::version()));

    let time_and_seed = (1_u64 << 40, [7_u8; 16]);
    let work = [transaction].into_iter().chain(scripts().map(migration));
    work.map(|work| postcard::to_extend(&time_and_seed, work.unwrap()).unwrap())
        .collect()
}

/// Runs each statement of the input as a read and as a write.
fn run_sql(input: &[u8]) -> Option<()> {
    RunningNode::with(&NODE, start, async |node| {
        let mut accepted = None;
        for sql in input::split(input).into_iter().map(String::from_utf8_lossy) {
            // One read runs at a time, so the query gets the same connection.
            let limited = node.read(|connection| {
                connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, READ_VALUE_BYTES_MAX)
            });
            limited.await.unwrap();

            let read = node.query(&sql, (), |_| Ok(())).await;
            let written = node.execute(&sql, ()).await;
            assert!(!matches!(written, Err(Error::Node(_))), "{written:?}");
            accepted = read.map(drop).or(written.map(drop)).ok();
        }
        accepted
    })
}

fn import_file(input: &[u8]) -> Option<()> {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, input).unwrap();
    import(file.path(), input)
}

fn file_of(script: &str) -> Vec<u8> {
    let file = NamedTempFile::new().unwrap();
    let script = format!("PRAGMA page_size = 512; {script}");
    Connection::open(&file)
        .unwrap()
        .execute_batch(&script)
        .unwrap();
    fs::read(file).unwrap()
}

/// Imports the files of a node with one chunk replaced. The input is the number of the chunk, and
/// its content.
fn import_directory(input: &[u8]) -> Option<()> {
    let (number, new) = split_number(input)?;
    let mut files = CRASHED.clone();
    let mut chunks = files
        .iter_mut()
        .flat_map(|(_, content)| content.chunks_mut(CHUNK_BYTES));
    overwrite(chunks.nth(number)?, new);

    let dir = tempdir().unwrap();
    for (name, content) in files {
        fs::write(dir.path().join(name), content).unwrap();
    }
    import(dir.path(), input)
}

fn directory_seeds() -> Vec<Vec<u8>> {
    let chunks = CRASHED
        .iter()
        .flat_map(|(_, content)| content.chunks(CHUNK_BYTES));
    let used = chunks
        .enumerate()
        .filter(|(_, chunk)| chunk.iter().any(|&byte| byte != 0));
    used.map(|(number, chunk)| numbered(number, chunk))
        .collect()
}

/// Checks that a node can start with an accepted database, write to it and save it.
fn import(source: &Path, input: &[u8]) -> Option<()> {
    let home = tempdir().unwrap();
    let config = running_node::config(&home);
    Source::new(source).restore(&config).ok()?;

    // A new cluster waits for as long as dozens of imports take, so the fuzzer starts only some.
    if cfg!(fuzzing) && !crc32c::crc32c(input).is_multiple_of(32) {
        return Some(());
    }

    RUNTIME.block_on(async {
        let node = Sqlite::start(config).await.unwrap();
        // The name is random, so that the database has no table of that name.
        let table = home.path().file_name().unwrap().display();
        node.execute(&format!("CREATE TABLE [{table}] (x)"), ())
            .await
            .unwrap();
        node.backup(home.path().join("backup")).await.unwrap();
        running_node::stop(&node).await;
    });
    Some(())
}
