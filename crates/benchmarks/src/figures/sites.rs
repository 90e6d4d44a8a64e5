//! Generates `docs/two-sites.svg`, a timeline of a shopping cart during and after a network partition between
//! two sites.
//!
//! The timeline shows the responses of a real cluster.

use std::fmt::Write;

use anyhow::ensure;
use gramme_testkit::http::HttpResponse;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::{TestCluster, wait_for};
use xtask::run::{build, root};

const CART: &str = "/buckets/carts/keys/ann";
/// The node indexes of each site.
const SITES: [[usize; 2]; 2] = [[0, 1], [2, 3]];

/// One request on the timeline, with its site and its result.
struct Step {
    at: f64,
    site: usize,
    action: String,
    result: String,
}

pub(crate) fn run() -> anyhow::Result<()> {
    let gramme = build("gramme-node", &["--bin", "gramme"], true)?;
    let nodes = TestCluster::builder(4).binary(&gramme).proxy().start_dev(&[])?;
    let site = |site: usize| nodes.http(SITES[site][0]);
    let mut steps = Vec::new();
    let mut record = |at: f64, site: usize, action: &str, result: String| {
        steps.push(Step { at, site, action: action.to_owned(), result });
    };
    let initial = site(0).put(CART, &[], b"milk")?.assert_status(204)?;
    record(0.0, 0, "put milk", receipt(&initial));
    let context = initial.context()?.to_owned();
    wait_for("the second site has the cart", || site(1).get(CART).is_ok_and(|found| found.body == b"milk"))?;
    record(0.0, 1, "get", "milk".to_owned());

    let set_partitioned = |is_blocked| {
        for (a, b) in SITES[0].iter().flat_map(|&a| SITES[1].map(|b| (a, b))) {
            nodes.proxy().set(a, b, PathFaults { is_blocked, ..PathFaults::default() });
            nodes.proxy().set(b, a, PathFaults { is_blocked, ..PathFaults::default() });
        }
    };
    set_partitioned(true);
    let sees_other_site_down = |at: usize| {
        let status = site(at).get("/admin/status").and_then(|response| response.json()).unwrap_or_default();
        let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
        nodes.iter().filter(|node| node["state"] != "alive").count() == SITES[1 - at].len()
    };
    wait_for("each site sees the other as down", || sees_other_site_down(0) && sees_other_site_down(1))?;
    for (at, cart) in [(0, "milk, bread"), (1, "milk, eggs")] {
        let written =
            site(at).put(CART, &[("x-gramme-context", &context)], cart.as_bytes())?.assert_status(204)?;
        record(1.0, at, &format!("put {cart}"), receipt(&written));
        let read = site(at).get(CART)?.assert_status(200)?;
        record(2.0, at, "get", String::from_utf8(read.body)?);
    }

    set_partitioned(false);
    let siblings = |at: usize| site(at).get(CART).is_ok_and(|response| response.status == 300);
    wait_for("both sites have both carts", || siblings(0) && siblings(1))?;
    // Wait for full connectivity. Until then, a write may reach only one site.
    nodes.wait_until_ready()?;
    let both = site(0).send("GET", CART, &[("accept", "multipart/mixed")], b"")?.assert_status(300)?;
    let text = String::from_utf8_lossy(&both.body);
    ensure!(text.contains("milk, bread") && text.contains("milk, eggs"), "{text}");
    for at in 0..2 {
        record(3.0, at, "get", "milk, bread | milk, eggs".to_owned());
    }
    let merged = site(1)
        .put(CART, &[("x-gramme-context", both.context()?)], b"milk, bread, eggs")?
        .assert_status(204)?;
    record(4.0, 1, "put milk, bread, eggs", receipt(&merged));
    let last = site(0).get(CART)?.assert_status(200)?;
    record(4.0, 0, "get", String::from_utf8(last.body)?);
    let file = root().join("docs/two-sites.svg");
    std::fs::write(&file, draw(&steps))?;
    println!("wrote {}", file.display());
    Ok(())
}

/// Returns a label with the number of replicas that acknowledged a write.
fn receipt(response: &HttpResponse) -> String {
    let acknowledged = response.header("x-gramme-receipt").and_then(|receipt| receipt.split(';').next());
    format!("stored: {}", acknowledged.unwrap_or_default().replace("acks=", "") + " replicas")
}

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 260.0;
/// The y-coordinate of each site's timeline.
const LINES: [f64; 2] = [90.0, 170.0];
const COLORS: [&str; 2] = ["#2471a3", "#b9770e"];

/// Returns the x-coordinate of a point in time.
const fn x_position(at: f64) -> f64 {
    150.0 + 165.0 * at
}

fn draw(steps: &[Step]) -> String {
    let from = x_position(0.5);
    let to = x_position(2.5);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\" text-anchor=\"middle\">\n\
         <title>Two sites accept writes during a network partition, and both writes are kept</title>\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n\
         <rect x=\"{from}\" y=\"20\" width=\"{}\" height=\"220\" fill=\"#fdedec\"/>\n\
         <text x=\"{}\" y=\"134\" fill=\"#c0392b\">network partition between the sites</text>\n\
         <text x=\"{}\" y=\"134\">both writes are kept as siblings</text>\n",
        to - from,
        x_position(1.5),
        x_position(3.0),
    );
    for (site, y) in LINES.iter().enumerate() {
        let color = COLORS[site];
        let end = x_position(4.5);
        let name = ["A", "B"][site];
        let _ = writeln!(
            svg,
            "<text x=\"45\" y=\"{}\" fill=\"{color}\" font-weight=\"bold\">site {name}</text>",
            y + 4.0
        );
        let _ = writeln!(svg, "<path d=\"M80 {y}H{end}\" stroke=\"{color}\" stroke-width=\"2\"/>");
    }
    for Step { at, site, action, result } in steps {
        let x = x_position(*at);
        let y = LINES[*site];
        let color = COLORS[*site];
        // Place the action above its result, on the side of the timeline that faces away from the other site.
        let [first, second] = if *site == 0 { [y - 32.0, y - 16.0] } else { [y + 24.0, y + 40.0] };
        let _ = writeln!(svg, "<circle cx=\"{x}\" cy=\"{y}\" r=\"5\" fill=\"{color}\"/>");
        let _ = writeln!(svg, "<text x=\"{x}\" y=\"{first}\" font-weight=\"bold\">{action}</text>");
        let _ = writeln!(svg, "<text x=\"{x}\" y=\"{second}\" fill=\"#555\">{result}</text>");
    }
    svg + "</svg>\n"
}
