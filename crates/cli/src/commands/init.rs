//! `gramme init`: bootstraps a cluster with one node.

use anyhow::Context;
use gramme_config::bootstrap::{
    DEFAULT_REPLICAS, Identity, ensure_uninitialized, initial_layout, initial_ring, write_node_files,
};
use gramme_config::certificates;
use gramme_config::config::load;
use gramme_config::exit::{USAGE, exit_error};
use gramme_ring::Member;
use gramme_transport::CertificateAuthority;

use crate::cli::InitArgs;
use crate::commands::get::write_stdout;
use crate::http_client::record_change;

/// The maximum length of a cluster name, which is embedded in certificates and join tokens.
const MAX_CLUSTER_NAME_LEN: usize = 64;

pub(crate) fn run(args: &InitArgs) -> anyhow::Result<()> {
    let config = load(&args.config)?;
    ensure_uninitialized(&config)?;
    let addresses = config.addresses()?;
    let cluster = args.cluster.clone().unwrap_or_else(|| format!("gramme-{:08x}", rand::random::<u32>()));
    check_name(&cluster)?;
    let ca = CertificateAuthority::create(&cluster)?;
    let issued = ca.issue_node(&certificates::own_hosts(&config))?;
    let id = issued.node.context("the issued certificate has no node ID")?;
    let member = Member::new(id).with_zone(&args.zone).with_weight(args.weight);
    let layout = initial_layout(&[member], DEFAULT_REPLICAS, args.partitions)?;
    let ring = initial_ring(&cluster, vec![(id, addresses)], layout);
    write_node_files(&config, &Identity::new(&ca, &issued), &ring)?;
    record_change();
    let name = &config.name;
    let file = args.config.display();
    write_stdout(
        format!(
            "created cluster '{cluster}' with one node, {name} ({id}). Each key has one replica\nN rises to \
             {DEFAULT_REPLICAS} as you add nodes\n\nstart the node:      gramme node --config {file}\ncreate a join \
             token: gramme token create --config {file}\n"
        )
        .as_bytes(),
    )
}

fn check_name(cluster: &str) -> anyhow::Result<()> {
    let is_allowed = |letter: u8| letter.is_ascii_alphanumeric() || b"-_.".contains(&letter);
    if cluster.is_empty() || cluster.len() > MAX_CLUSTER_NAME_LEN || !cluster.bytes().all(is_allowed) {
        let message = format!(
            "--cluster {cluster}: expected 1 to {MAX_CLUSTER_NAME_LEN} letters, digits, dots, - or _"
        );
        return Err(exit_error(USAGE, message));
    }
    Ok(())
}
