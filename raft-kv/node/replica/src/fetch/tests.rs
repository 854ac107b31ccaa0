//! Tests downloads from members that lack blocks, send wrong blocks, are slow or are down.

use std::collections::BTreeSet;

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{Boot, Incarnation, Index, MemberId, NodeId};
use xtask_testing::hex;

use super::response::unpack_blocks;
use super::source::WINDOW_GROWTH_FACTOR_MAX;
use super::*;
use crate::wire::BlockId;

const CONFIG: FetchConfig = FetchConfig {
    response_bytes: 4000,
    window: 4,
    bytes_per_tick: u64::MAX,
    timeout_ticks: 20,
};
const TIMEOUT_TICKS: u64 = 300;

fn block_id(major: u64) -> BlockId {
    BlockId { major, minor: 0 }
}

fn member(node: usize) -> MemberId {
    MemberId {
        node: NodeId(node as u64),
        incarnation: Incarnation(1),
    }
}

/// A simulated source member, with its faults and its latency.
#[derive(Clone, Default)]
struct Server {
    missing_blocks: BTreeSet<u64>,
    /// The blocks that the server sends with wrong content but a valid checksum.
    falsified_blocks: BTreeSet<u64>,
    is_down: bool,
    /// The time that each response takes. The server sends its responses one after another.
    response_ticks: u64,
    busy_until: u64,
    sent_blocks: usize,
}

struct DownloadSimulation {
    /// The content of each block.
    blocks: Vec<Bytes>,
    servers: Vec<Server>,
    requester: Requester,
    download: Download,
    /// The responses that are in flight, with the times of their arrival.
    responses: Vec<(u64, MemberId, FetchResponse)>,
    accepted: Vec<Bytes>,
    /// The probability of each network fault for a response: loss, duplication and delay.
    fault_percent: u8,
    rng: Rng,
    now: u64,
}

impl DownloadSimulation {
    fn new(sizes: impl IntoIterator<Item = usize>, servers: Vec<Server>) -> Self {
        let mut rng = Rng::with_seed(0);
        let random = |size| (0..size).map(|_| rng.u8(..)).collect();
        let blocks: Vec<Bytes> = sizes.into_iter().map(random).collect();
        let sources: Vec<MemberId> = (0..servers.len()).map(member).collect();

        Self {
            download: Download::new("x".into(), (0..blocks.len() as u64).map(block_id), &sources),
            blocks,
            servers,
            requester: Requester::new(CONFIG, Boot(1)),
            responses: Vec::new(),
            accepted: Vec::new(),
            fault_percent: 0,
            rng,
            now: 0,
        }
    }

    fn respond(&mut self, from: MemberId, request: &FetchRequest) {
        let server = &mut self.servers[from.node.0 as usize];
        if server.is_down {
            return;
        }

        let blocks = pack_blocks(request, |block, out| {
            out.extend(&self.blocks[block.major as usize]);
            if server.falsified_blocks.contains(&block.major) {
                out.push(0);
            }
            let has_copy = !server.missing_blocks.contains(&block.major);
            server.sent_blocks += usize::from(has_copy);
            has_copy
        });
        let response = FetchResponse {
            id: request.id,
            applied: from.node.0,
            blocks,
        };
        server.busy_until = server.busy_until.max(self.now) + server.response_ticks;

        let mut has_fault = || self.rng.u8(0..100) < self.fault_percent;
        let copies = usize::from(!has_fault()) + usize::from(has_fault());
        let delay = if has_fault() { 70 } else { 0 };
        let arrival = (server.busy_until + delay, from, response);
        self.responses.extend(std::iter::repeat_n(arrival, copies));
    }

    /// Advances one tick and exchanges messages, without accepting blocks.
    fn exchange_messages(&mut self) {
        self.now += 1;
        self.requester.tick(1);

        for (_, from, response) in self.responses.extract_if(.., |(at, ..)| *at <= self.now) {
            self.requester.receive(&mut self.download, from, &response);
        }
        while let Some((to, request)) = self.requester.next_request(&mut self.download) {
            self.respond(to, &request);
        }
    }

    fn accept_correct_blocks(&mut self) {
        let arrived: Vec<Block> = self.download.arrived().collect();
        for block in arrived {
            if block.content != self.blocks[block.id.major as usize] {
                return self.download.reject();
            }
            self.download.accept(1);
            self.accepted.push(block.content);
        }
    }

    /// Runs until the download is complete, or a block is not found.
    fn run(&mut self, timeout_ticks: u64) -> Option<BlockNotFound> {
        while !self.download.is_complete() {
            assert!(self.now < 200_000, "the download makes no progress");
            self.exchange_messages();
            self.accept_correct_blocks();
            if let Some(not_found) = self.download.missing_block(timeout_ticks) {
                return Some(not_found);
            }
        }

        assert!(self.accepted == self.blocks);
        None
    }

    fn sent_blocks(&self) -> Vec<usize> {
        self.servers
            .iter()
            .map(|server| server.sent_blocks)
            .collect()
    }
}

fn healthy_servers(count: usize) -> Vec<Server> {
    vec![Server::default(); count]
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn download_completes_with_one_intact_copy_of_each_block_despite_network_faults() {
    for seed in xtask_testing::seeds(0..100) {
        let mut rng = Rng::with_seed(seed);
        let size = |_| [rng.usize(0..20), rng.usize(0..500), 9000][rng.usize(0..21) / 10];
        let sizes: Vec<usize> = (0..200).map(size).collect();

        let mut servers = healthy_servers(rng.usize(1..5));
        for block in 0..200 {
            let intact = rng.usize(..servers.len());
            for (position, server) in servers.iter_mut().enumerate() {
                if position == intact {
                    continue;
                }
                match rng.u8(0..3) {
                    0 => server.missing_blocks.insert(block),
                    1 => server.falsified_blocks.insert(block),
                    _ => false,
                };
                server.response_ticks = rng.u64(0..30);
            }
        }
        let down = Server {
            is_down: true,
            ..Server::default()
        };
        servers.insert(rng.usize(..=servers.len()), down);

        let mut world = DownloadSimulation::new(sizes, servers);
        world.fault_percent = rng.u8(0..20);
        world.rng = rng;
        assert_eq!(world.run(u64::MAX), None);
    }
}

#[test]
fn fallback_sources_send_only_blocks_that_the_preferred_source_lacks() {
    let mut servers = healthy_servers(3);
    servers[0].missing_blocks = [7, 500].into();

    let mut world = DownloadSimulation::new([100; 1000], servers);
    assert_eq!(world.run(TIMEOUT_TICKS), None);
    assert_eq!(world.sent_blocks(), [998, 2, 0]);
}

#[test]
fn dead_source_delays_a_download_by_at_most_one_timeout() {
    let time = |is_down| {
        let mut servers = healthy_servers(2);
        servers[0].is_down = is_down;
        let mut world = DownloadSimulation::new([100; 1000], servers);
        assert_eq!(world.run(TIMEOUT_TICKS), None);
        world.now
    };
    assert!(time(true) <= time(false) + CONFIG.timeout_ticks + 1);
}

#[test]
fn download_switches_from_a_slow_source_to_a_faster_source() {
    for (response_ticks, busiest) in [
        ([15, 0, 0], 1),
        ([15, 15, 0], 2),
        ([4, 15, 15], 0),
        ([2, 0, 0], 0),
    ] {
        let mut servers = healthy_servers(3);
        for (server, ticks) in servers.iter_mut().zip(response_ticks) {
            server.response_ticks = ticks;
        }

        // A source without any block responds at once, but that must not make it count as faster.
        let empty = Server {
            missing_blocks: (0..1000).collect(),
            ..Server::default()
        };
        servers.insert(0, empty);

        let mut world = DownloadSimulation::new([1000; 1000], servers);
        assert_eq!(world.run(TIMEOUT_TICKS), None);
        let sent = world.sent_blocks();
        assert!(sent[1 + busiest] > 850, "{response_ticks:?}: {sent:?}");
    }
}

/// A member ignores the retries of a request that it is working on.
#[test]
fn download_stops_awaiting_retries_once_the_original_response_arrives() {
    let mut world = DownloadSimulation::new([3000; 10], healthy_servers(1));
    world.servers[0].busy_until = 2 * TIMEOUT_TICKS;
    world.exchange_messages();
    world.servers[0].is_down = true;
    while world.download.arrived().next().is_none() {
        world.exchange_messages();
        world.servers[0].is_down = world.now < 2 * TIMEOUT_TICKS - 1;
    }

    assert_eq!(world.run(TIMEOUT_TICKS), None);
    assert!(world.now < 2 * TIMEOUT_TICKS + CONFIG.timeout_ticks);
}

#[test]
fn slow_connection_causes_few_duplicate_blocks() {
    let mut servers = healthy_servers(1);
    servers[0].response_ticks = 10 * CONFIG.timeout_ticks;

    let mut world = DownloadSimulation::new([1000; 300], servers);
    assert_eq!(world.run(u64::MAX), None);
    assert!(world.sent_blocks()[0] < 330, "{:?}", world.sent_blocks());
}

#[test]
fn download_reports_a_missing_block_and_fetches_the_rest() {
    let mut servers = healthy_servers(3);
    servers[0].missing_blocks = [5].into();
    servers[1].missing_blocks = [5].into();
    servers[2].is_down = true;
    let mut world = DownloadSimulation::new([100; 50], servers);

    let not_found = BlockNotFound {
        block: block_id(5),
        silent_sources: vec![NodeId(2)],
    };
    assert_eq!(world.run(TIMEOUT_TICKS), Some(not_found));
    assert!(world.now >= TIMEOUT_TICKS);
    assert_eq!(world.download.highest_source_applied_index(), Index(1));

    world.download.accept(1);
    world.accepted.push(world.blocks[5].clone());
    assert_eq!(world.run(TIMEOUT_TICKS), None);
}

#[test]
fn a_silent_source_is_asked_until_it_responds() {
    let mut servers = healthy_servers(1);
    servers[0].is_down = true;
    let mut world = DownloadSimulation::new([100; 50], servers);
    assert!(world.run(TIMEOUT_TICKS).is_some());

    world.servers[0].is_down = false;
    assert_eq!(world.run(u64::MAX), None);
}

/// Large blocks follow tiny ones here, so the number of blocks says nothing about their size.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn window_limits_the_unaccepted_blocks() {
    for lacks_first in [false, true] {
        let mut servers = healthy_servers(1);
        servers[0].missing_blocks.extend(lacks_first.then_some(0));
        let sizes = (0..2000).map(|nth| if nth < 70 { 1 } else { 4000 });

        let mut world = DownloadSimulation::new(sizes, servers);
        (0..1000).for_each(|_| world.exchange_messages());
        assert!(world.sent_blocks()[0] <= 70 + (WINDOW_GROWTH_FACTOR_MAX + 1) * CONFIG.window);
    }
}

#[test]
fn download_obeys_the_rate_limit() {
    let mut world = DownloadSimulation::new([1000; 1000], healthy_servers(1));
    let config = FetchConfig {
        bytes_per_tick: 2000,
        ..CONFIG
    };
    world.requester = Requester::new(config, Boot(1));

    assert_eq!(world.run(TIMEOUT_TICKS), None);
    assert!((500..600).contains(&world.now), "{}", world.now);
}

#[test]
fn responses_of_other_members_and_to_other_requests_are_ignored() {
    let mut world = DownloadSimulation::new([100], healthy_servers(1));
    world.exchange_messages();
    let (_, from, response) = world.responses.remove(0);

    let wiped = MemberId {
        incarnation: Incarnation(2),
        ..from
    };
    let mut of_earlier_boot = response.clone();
    of_earlier_boot.id.boot -= 1;
    for (from, response) in [(wiped, &response), (from, &of_earlier_boot)] {
        world.requester.receive(&mut world.download, from, response);
        assert_eq!(world.download.arrived().count(), 0);
    }

    world
        .requester
        .receive(&mut world.download, from, &response);
    assert_eq!(world.download.arrived().count(), 1);
}

/// The response to a request for three blocks, of which the second one has no copy.
fn response_with(content: &[u8]) -> Bytes {
    let request = FetchRequest {
        id: FetchRequestId { boot: 1, number: 1 },
        object: "x".into(),
        blocks: (1..=3).map(block_id).collect(),
        bytes_max: 1000,
    };
    pack_blocks(&request, |block, out| {
        out.extend(content);
        block.major != 2
    })
}

#[test]
fn fetch_response_matches_golden_bytes() {
    let blocks = "02000000 6162 da68f51c ffffffff 02000000 6162 56c2fbb4 00000000";
    assert_eq!(hex(&response_with(b"ab")), blocks.replace(' ', ""));
}

#[test]
fn corrupt_response_never_yields_a_wrong_block() {
    for content in [&b"ab"[..], &[7; 300]] {
        let response = response_with(content);
        let copy = Some(Bytes::copy_from_slice(content));
        let expected = [copy.clone(), None, copy];
        assert_eq!(
            unpack_blocks(b"x", (1..=3).map(block_id), &response).unwrap(),
            expected
        );
        assert!(response.len() < 100, "the long one is compressed");

        let of_other_object = unpack_blocks(b"y", (1..=3).map(block_id), &response);
        assert_eq!(of_other_object, Some(vec![None; 3]));
        let of_other_blocks = unpack_blocks(b"x", (2..=4).map(block_id), &response);
        assert_eq!(of_other_blocks, Some(vec![None; 3]));

        for bit in 0..8 * response.len() {
            let mut corrupt = response.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let contents = unpack_blocks(b"x", (1..=3).map(block_id), &corrupt.into());
            for (found, expected) in contents.iter().flatten().zip(&expected) {
                assert!(found.is_none() || found == expected, "bit {bit}");
            }
        }
    }
}
