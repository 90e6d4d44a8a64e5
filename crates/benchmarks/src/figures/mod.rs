//! `cargo xtask generate figures`: regenerates the documentation's figures and the Dynamo paper results from real
//! measurements.

mod efficiency;
mod running;
mod sites;

pub(crate) fn run() -> anyhow::Result<()> {
    efficiency::run(&running::run()?)?;
    sites::run()
}
