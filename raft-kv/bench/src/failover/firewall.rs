//! Drops packets between the nodes with iptables, which needs root.
//!
//! All nodes have the same IP address, so a rule recognizes the sender by its group id.

use std::process::Command;

use anyhow::{Context, Result};

use crate::programs::run_for_stdout;

/// The group in which a node must run. No account has it, and neither has a node of another run.
pub(super) fn group_of(node: usize) -> u32 {
    (1 << 30) + std::process::id() * 8 + node as u32
}

/// The rules in force. Dropping it removes them.
#[derive(Default)]
pub(super) struct Firewall {
    /// The table and the text of each rule.
    rules: Vec<(&'static str, String)>,
}

impl Firewall {
    /// Drops the packets of a node that would exceed an MTU of 1,400 bytes.
    pub(super) fn drop_large_packets(&mut self, node: usize) -> Result<()> {
        self.drop_matching(node, "-m length --length 1401:65535")
    }

    /// Drops the packets that a node sends to a port.
    pub(super) fn drop_packets(&mut self, node: usize, port: u16) -> Result<()> {
        self.drop_matching(node, &format!("-p tcp --dport {port}"))
    }

    fn drop_matching(&mut self, node: usize, matches: &str) -> Result<()> {
        // The sender would notice a drop on its own side, so that side only marks the packets.
        let group = group_of(node);
        let mark = format!("OUTPUT -o lo -m owner --gid-owner {group} -j MARK --set-mark {group}");
        self.insert("mangle", mark)?;

        let drop = format!("INPUT -i lo {matches} -m mark --mark {group} -j DROP");
        self.insert("filter", drop)
    }

    fn insert(&mut self, table: &'static str, rule: String) -> Result<()> {
        iptables(table, "-I", &rule).context("this fault needs root and iptables")?;
        self.rules.push((table, rule));
        Ok(())
    }
}

impl Drop for Firewall {
    fn drop(&mut self) {
        for (table, rule) in &self.rules {
            if let Err(error) = iptables(table, "-D", rule) {
                eprintln!("warning: a firewall rule remains: {error:#}");
            }
        }
    }
}

fn iptables(table: &str, action: &str, rule: &str) -> Result<()> {
    let mut command = Command::new("iptables");
    run_for_stdout(command.args(["-t", table, action]).args(rule.split(' ')))?;
    Ok(())
}
