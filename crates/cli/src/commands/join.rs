//! `gramme token create` and `gramme join`: add a machine to an existing cluster.

use std::time::Duration;

use gramme_base::NewerFormatError;
use gramme_config::certificates;
use gramme_config::config::{Config, load};
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::files::write_private;
use gramme_config::joining::client::{join, request_join};
use gramme_config::joining::token::JoinToken;
use gramme_config::joining::tokens;
use gramme_config::ring_file::load_supported;
use gramme_transport::raw::NodeKey;
use gramme_wire::join::JoinReply;

use crate::cli::{JoinArgs, TokenArgs, TokenCommand};
use crate::commands::get::write_stdout;
use crate::http_client::record_change;

const MAX_TOKEN_BYTES: usize = 64 << 10;

pub(crate) fn run_token(args: &TokenArgs) -> anyhow::Result<()> {
    let TokenCommand::Create { ttl, max_uses, no_ca_key, config } = &args.command;
    write_stdout(
        format!("{}\n", make_token(&load_supported(config)?, *ttl, *max_uses, *no_ca_key)?).as_bytes(),
    )
}

/// Creates a join token that lets up to `max_uses` nodes join within `ttl`.
pub(crate) fn make_token(
    config: &Config,
    ttl: Duration,
    max_uses: u32,
    no_ca_key: bool,
) -> anyhow::Result<String> {
    let anchor = certificates::load_ca(config)?.trust_anchor();
    let secret = rand::random();
    let token =
        JoinToken { cluster: anchor.cluster, key: anchor.key, secret, addresses: config.addresses()? };
    tokens::create(config, &secret, ttl, max_uses, no_ca_key)?;
    record_change();
    Ok(token.to_text())
}

pub(crate) fn run(args: &JoinArgs) -> anyhow::Result<()> {
    let config = load(&args.config)?;
    let token = read_token(&args.token)?;
    let node = join(&config, &token)?;
    record_change();
    let cluster = &token.cluster;
    let name = &config.name;
    let file = args.config.display();
    write_stdout(
        format!(
            "joined cluster '{cluster}' as {name} ({node}), which owns no partitions yet\n\nstart the node:    \
             gramme node --config {file}\nassign partitions: gramme plan apply FILE, or gramme plan add {name} \
             and gramme plan commit --id ID\nor replace a node: gramme plan replace OLD {name}\n"
        )
        .as_bytes(),
    )
}

/// Parses a join token from the argument, or from standard input if the argument is `-`.
fn read_token(input: &str) -> anyhow::Result<JoinToken> {
    let input = match input {
        "-" => gramme_text::read(std::io::stdin(), MAX_TOKEN_BYTES)
            .map_err(|error| exit_error(USAGE, format!("cannot read the join token: {error}")))?,
        input => input.to_owned(),
    };
    JoinToken::from_text(&input).map_err(|error| {
        if error.is::<NewerFormatError>() { error } else { exit_error(USAGE, error.to_string()) }
    })
}

/// Renews the node's certificate through the node that created the join token. The private key is kept.
pub(crate) fn renew(config: &Config, input: &str) -> anyhow::Result<()> {
    let key = NodeKey::from_pem(&certificates::read_file(&config.key_file)?)?;
    let token = read_token(input)?;
    let own_cluster = certificates::read(config)?.cluster().to_owned();
    if token.cluster != own_cluster {
        let text = format!(
            "the join token is for cluster '{}', but this node belongs to '{own_cluster}'; nothing was changed",
            token.cluster
        );
        return Err(exit_error(USAGE, text));
    }
    let JoinReply { certificate, ca_cert, .. } = request_join(config, &token, &key)?;
    write_private(&config.ca_file, ca_cert.as_bytes())?;
    write_private(&config.cert_file, certificate.as_bytes())
}
