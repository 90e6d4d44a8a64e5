//! The paper's figure 8, recomputed, as a table and a picture with the paper's numbers. Writes the page with all its results.

use std::fmt::Write;

use anyhow::Context;

use crate::run::{build, output, root};

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 420.0;
const MARGIN: f64 = 56.0;
/// The range of efficiencies in the picture.
const MIN_EFFICIENCY: f64 = 0.5;
const COLORS: [&str; 3] = ["#c0392b", "#7f8c8d", "#2471a3"];
const NAMES: [&str; 3] = [
    "strategy 1: random tokens",
    "strategy 2: random tokens, equal partitions",
    "strategy 3: equal partitions and tokens",
];

/// For each strategy, our efficiency and the paper's.
struct Row {
    units: u32,
    strategies: [(f64, f64); 3],
}

pub(crate) fn run(others: &str) -> anyhow::Result<()> {
    let program = build("gramme-ring", &["--example", "figure_8"], true)?;
    let printed = output(&program.display().to_string(), &[])?;
    let rows = printed.lines().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
    let docs = root().join("docs");
    let table = table(&rows);
    print!("{table}\n{others}");
    let page = page(&table) + others;
    std::fs::write(docs.join("dynamo-paper-results.md"), page)?;
    std::fs::write(docs.join("figure-8.svg"), picture(&rows))?;
    println!("written: docs/dynamo-paper-results.md, docs/figure-8.svg");
    Ok(())
}

fn parse(line: &str) -> anyhow::Result<Row> {
    let words: Vec<&str> = line.split(' ').collect();
    let [units, numbers @ ..] = words.as_slice() else { anyhow::bail!("an empty line") };
    let numbers: Vec<f64> = numbers.iter().map(|word| word.parse()).collect::<Result<_, _>>()?;
    let [a, b, c, d, e, f] = numbers[..] else { anyhow::bail!("six numbers in '{line}'") };
    Ok(Row { units: units.parse().context("units")?, strategies: [(a, b), (c, d), (e, f)] })
}

fn table(rows: &[Row]) -> String {
    let mut table = String::from(
        "| metadata units | strategy 1 | paper | strategy 2 | paper | strategy 3 | paper |\n|---|---|---|---|---|---|---|\n",
    );
    for Row { units, strategies } in rows {
        let cells: Vec<_> =
            strategies.iter().map(|(ours, paper)| format!("{ours:.3} | {paper:.2}")).collect();
        // Writing to a string does not fail.
        let _ = writeln!(table, "| {units} | {} |", cells.join(" | "));
    }
    table
}

fn page(table: &str) -> String {
    format!(
        "# The paper's results\n\n\
         What the Dynamo paper (DeCandia and others, SOSP 2007) has measured, measured on Gramme. `cargo xtask figures` writes\n\
         this page.\n\n\
         ## Figure 8: how evenly the load is spread\n\n\
         Efficiency, the mean load divided by the greatest load, at 30 nodes and N=3 with uniform keys and random\n\
         placement: the paper's section 6.2, recomputed.\n\n\
         ![efficiency by metadata](figure-8.svg)\n\n{table}\n\
         Metadata units are tokens for strategy 1 and partitions for strategy 3. The paper does not say how\n\
         strategy 2 splits its metadata between the two. Here it is half and half, so only the shape of its row\n\
         can be compared. Gramme uses strategy 3, but its planner does not place at random, and reaches 0.99 or\n\
         more wherever the number of nodes divides Q×N.\n\n"
    )
}

/// A point's coordinates: metadata on a logarithmic scale, efficiency on a linear one.
fn coordinates(rows: &[Row], at: usize, efficiency: f64) -> (f64, f64) {
    let x = MARGIN + (WIDTH - 2.0 * MARGIN) * at as f64 / (rows.len() - 1) as f64;
    let y =
        HEIGHT - MARGIN - (HEIGHT - 2.0 * MARGIN) * (efficiency - MIN_EFFICIENCY) / (1.0 - MIN_EFFICIENCY);
    (x, y)
}

fn picture(rows: &[Row]) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n"
    );
    for step in 0..=5 {
        let efficiency = MIN_EFFICIENCY + 0.1 * f64::from(step);
        let (left, y) = coordinates(rows, 0, efficiency);
        let right = WIDTH - MARGIN;
        let _ = writeln!(svg, "<path d=\"M{left:.0} {y:.1}H{right:.0}\" stroke=\"#ddd\"/>");
        let _ = writeln!(
            svg,
            "<text x=\"{:.0}\" y=\"{:.1}\" text-anchor=\"end\">{efficiency:.1}</text>",
            left - 8.0,
            y + 4.0
        );
    }
    for (at, row) in rows.iter().enumerate() {
        let (x, y) = coordinates(rows, at, MIN_EFFICIENCY);
        let _ = writeln!(
            svg,
            "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
            y + 18.0,
            row.units
        );
    }
    for strategy in 0..3 {
        svg += &curve(rows, strategy);
    }
    let (x, y) = (WIDTH / 2.0, HEIGHT - 12.0);
    let _ = writeln!(
        svg,
        "<text x=\"{x}\" y=\"{y}\" text-anchor=\"middle\">metadata units; circles: the paper</text>\n</svg>"
    );
    svg
}

fn curve(rows: &[Row], strategy: usize) -> String {
    let color = COLORS[strategy];
    let points: Vec<_> =
        (0..rows.len()).map(|at| coordinates(rows, at, rows[at].strategies[strategy].0)).collect();
    let line: Vec<_> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let mut curve = format!(
        "<polyline points=\"{}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>\n",
        line.join(" ")
    );
    for at in 0..rows.len() {
        let (x, y) = coordinates(rows, at, rows[at].strategies[strategy].1);
        let _ =
            writeln!(curve, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\" fill=\"none\" stroke=\"{color}\"/>");
    }
    let y = HEIGHT - MARGIN - 60.0 + 18.0 * strategy as f64;
    let _ = writeln!(
        curve,
        "<text x=\"{:.0}\" y=\"{y:.0}\" fill=\"{color}\">{}</text>",
        WIDTH - MARGIN - 270.0,
        NAMES[strategy]
    );
    curve
}
