//! `gramme token create` and `gramme join`: add a machine to an existing cluster.

use std::fs;
use std::io::Read;
use std::time::Duration;

use gramme_config::certificates;
use gramme_config::config::{Config, load};
use gramme_config::exit::{USAGE, failure};
use gramme_config::files::write_private;
use gramme_config::joining::client::{join, request};
use gramme_config::joining::token::Token;
use gramme_config::joining::tokens;
use gramme_transport::NodeKey;
use gramme_wire::join::Joined;

use crate::cli::{JoinArgs, TokenArgs, TokenWhat};
use crate::commands::get::write_out;

/// The longest token that is read from standard input.
const LONGEST: u64 = 64 << 10;

pub(crate) fn run_token(args: &TokenArgs) -> anyhow::Result<()> {
    let TokenWhat::Create { ttl, nodes, keep_authority, config } = &args.what;
    write_out(format!("{}\n", make_token(&load(config)?, *ttl, *nodes, *keep_authority)?).as_bytes())
}

/// Creates a token that lets so many nodes join within `ttl`.
pub(crate) fn make_token(
    config: &Config,
    ttl: Duration,
    nodes: u32,
    keeps_authority: bool,
) -> anyhow::Result<String> {
    let anchor = certificates::authority(config)?.anchor();
    let secret = rand::random();
    let token = Token { cluster: anchor.cluster, key: anchor.key, secret, addresses: config.addresses()? };
    tokens::create(config, &secret, ttl, nodes, keeps_authority)?;
    Ok(token.to_text())
}

pub(crate) fn run(args: &JoinArgs) -> anyhow::Result<()> {
    let config = load(&args.config)?;
    let token = read_token(&args.token)?;
    let node = join(&config, &token)?;
    let (cluster, file) = (&token.cluster, args.config.display());
    write_out(
        format!(
            "joined the cluster '{cluster}' as {node}, which owns no partitions yet\n\n\
             run it:                 gramme node --config {file}\n\
             let it own partitions:  gramme plan add {node}, then gramme plan commit\n"
        )
        .as_bytes(),
    )
}

/// Reads a token as it was typed, or from standard input.
fn read_token(typed: &str) -> anyhow::Result<Token> {
    let typed = match typed {
        "-" => std::io::read_to_string(std::io::stdin().take(LONGEST))?,
        typed => typed.to_owned(),
    };
    Token::from_text(&typed).map_err(|error| failure(USAGE, error.to_string()))
}

/// Gets another certificate for the node's key. The node that made the token signs it.
pub(crate) fn renew(config: &Config, typed: &str) -> anyhow::Result<()> {
    let (key, token) = (NodeKey::from_pem(&fs::read_to_string(&config.key)?)?, read_token(typed)?);
    let ours = certificates::read(config)?.cluster().to_owned();
    if token.cluster != ours {
        let what = format!(
            "the token is of the cluster '{}', and this node of '{ours}'; nothing was changed",
            token.cluster
        );
        return Err(failure(USAGE, what));
    }
    let Joined { certificate, authority, .. } = request(config, &token, &key)?;
    write_private(&config.ca, authority.as_bytes())?;
    write_private(&config.cert, certificate.as_bytes())
}
