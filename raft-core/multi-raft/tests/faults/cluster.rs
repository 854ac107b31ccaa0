//! Hosts in processes of their own. A proxy on each link counts packets, and makes partitions.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use multi_raft::protocol::Hosts;
use raft_core::NodeId;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::process::{Child, Command};
use tokio::time::sleep;
use xtask_process::hermetic_command;

const HOSTS: u64 = 4;

pub struct Cluster {
    pub addresses: Hosts,
    /// For each host: its own address, and its proxies to the others.
    routes: BTreeMap<u64, Vec<String>>,
    processes: BTreeMap<u64, Child>,
    network: Arc<Network>,
    dir: TempDir,
    /// Sockets that are bound but not listening, so that the ports of dead hosts are not reused.
    _reserved: Vec<TcpSocket>,
}

#[derive(Default)]
struct Network {
    /// The id of the isolated host, or 0 if there is none.
    isolated: AtomicU64,
    /// The number of packets that each host has sent or acknowledged, by host id.
    packets: [AtomicU64; HOSTS as usize + 1],
}

impl Cluster {
    pub async fn new() -> io::Result<Self> {
        let mut addresses = Hosts::new();
        let mut reserved = Vec::new();
        for host in 1..=HOSTS {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind(([127, 0, 0, 1], 0).into())?;
            addresses.insert(NodeId(host), socket.local_addr()?.to_string());
            reserved.push(socket);
        }

        let network = Arc::<Network>::default();
        let mut routes = BTreeMap::<u64, Vec<String>>::new();
        for from in 1..=HOSTS {
            for (&NodeId(to), address) in &addresses {
                let route = if from == to {
                    address.clone()
                } else {
                    let link = Link {
                        ends: [from, to],
                        target: address.clone(),
                        network: network.clone(),
                    };
                    link.listen().await?
                };
                routes.entry(from).or_default().push(route);
            }
        }

        Ok(Self {
            addresses,
            routes,
            processes: BTreeMap::new(),
            network,
            dir: tempfile::tempdir()?,
            _reserved: reserved,
        })
    }

    pub fn start(&mut self, host: u64) {
        let process = Command::from(hermetic_command(env!("CARGO_BIN_EXE_multi-raft")))
            .env("HOSTS", self.routes[&host].join(","))
            .args(["serve", &host.to_string()])
            .arg(self.dir.path().join(host.to_string()))
            .kill_on_drop(true)
            .spawn();
        self.processes.insert(host, process.unwrap());
    }

    pub async fn kill(&mut self, host: u64) {
        let mut process = self.processes.remove(&host).unwrap();
        assert_eq!(
            process.try_wait().unwrap(),
            None,
            "host {host} has ended by itself"
        );
        process.kill().await.unwrap();
    }

    /// Kills a host, and deletes its data.
    pub async fn wipe(&mut self, host: u64) {
        self.kill(host).await;
        std::fs::remove_dir_all(self.dir.path().join(host.to_string())).unwrap();
    }

    pub fn isolate(&self, host: u64) {
        self.network.isolated.store(host, Relaxed);
    }

    pub fn heal(&self) {
        self.network.isolated.store(0, Relaxed);
    }

    /// How many packets with data a host has sent or acknowledged.
    pub fn packets(&self, host: u64) -> u64 {
        self.network.packets[host as usize].load(Relaxed)
    }

    /// A number from `/proc/PID/status`.
    pub fn process_status(&self, host: u64, field: &str) -> u64 {
        let pid = self.processes[&host].id().unwrap();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }
}

#[derive(Clone)]
struct Link {
    ends: [u64; 2],
    target: String,
    network: Arc<Network>,
}

impl Link {
    /// Starts the proxy, and returns its address.
    async fn listen(self) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(self.clone().forward(stream));
            }
        });
        Ok(address)
    }

    async fn forward(self, mut near: TcpStream) -> io::Result<()> {
        let mut far = TcpStream::connect(&self.target).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;

        let (from_near, to_near) = near.split();
        let (from_far, to_far) = far.split();
        tokio::select! {
            ended = self.copy(from_near, to_far) => ended,
            ended = self.copy(from_far, to_near) => ended,
        }
    }

    /// Copies packets, and holds them while either host is isolated. As in a real partition, old
    /// data may arrive afterwards.
    async fn copy(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let mut packet = [0; 1460];
        while let count @ 1.. = from.read(&mut packet).await? {
            while self.ends.contains(&self.network.isolated.load(Relaxed)) {
                sleep(Duration::from_millis(50)).await;
            }
            for host in self.ends {
                self.network.packets[host as usize].fetch_add(1, Relaxed);
            }
            to.write_all(&packet[..count]).await?;
        }
        Ok(())
    }
}
