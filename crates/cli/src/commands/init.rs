//! `gramme init`: creates a cluster with one node.

use anyhow::Context;
use gramme_config::certificates;
use gramme_config::config::load;
use gramme_config::exit::{USAGE, failure};
use gramme_config::bootstrap::{Identity, first_layout, first_ring, refuse_settled, settle};
use gramme_ring::Member;
use gramme_transport::Authority;

use crate::cli::InitArgs;
use crate::commands::get::write_out;

/// The longest cluster name: it is part of certificates and tokens.
const NAME: usize = 64;

pub(crate) fn run(args: &InitArgs) -> anyhow::Result<()> {
    let config = load(&args.config)?;
    refuse_settled(&config)?;
    let addresses = config.addresses()?;
    let cluster = args.cluster.clone().unwrap_or_else(|| format!("gramme-{:08x}", rand::random::<u32>()));
    check_name(&cluster)?;
    let authority = Authority::found(&cluster)?;
    let issued = authority.issue_node(&certificates::own_hosts(&config))?;
    let id = issued.node.context("a node's certificate names it")?;
    let member = Member { id, zone: args.zone.clone(), weight: args.weight };
    let layout = first_layout(&[member], 1, args.partitions)?;
    let ring = first_ring(&cluster, vec![(id, addresses)], layout);
    settle(&config, &Identity::new(&authority, &issued), &ring)?;
    let file = args.config.display();
    write_out(
        format!(
            "created the cluster '{cluster}' with one node, {id}. Each key has one copy\n\n\
             run it:                gramme node --config {file}\n\
             let others join:       gramme token create --config {file}\n\
             keep keys three times: gramme plan replicas 3, once there are three nodes\n"
        )
        .as_bytes(),
    )
}

fn check_name(cluster: &str) -> anyhow::Result<()> {
    let is_good = |letter: u8| letter.is_ascii_alphanumeric() || b"-_.".contains(&letter);
    if cluster.is_empty() || cluster.len() > NAME || !cluster.bytes().all(is_good) {
        let what = format!("--cluster {cluster}: expected 1 to {NAME} letters, digits, dots, - or _");
        return Err(failure(USAGE, what));
    }
    Ok(())
}
