//! Tests that figure 8 of the Dynamo paper is reproduced to within 0.02. `cargo xtask generate figures` plots it.

mod paper;

use paper::{METADATA, PAPER, measured_efficiency};

fn assert_close_to_paper(strategy: usize) {
    for (metadata, paper) in METADATA.into_iter().zip(PAPER[strategy - 1]) {
        let measured = measured_efficiency(strategy, metadata);
        assert!(
            (measured - paper).abs() <= 0.02,
            "{metadata} units: measured {measured:.3}, published {paper}"
        );
    }
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn strategy_1_random_tokens_matches_paper() {
    assert_close_to_paper(1);
}

#[test]
fn strategy_3_equal_partitions_matches_paper() {
    assert_close_to_paper(3);
}

/// Checks that strategy 2 is close to strategy 1 and never better than strategy 3.
///
/// The paper does not say how strategy 2 divides its metadata, so exact values cannot be compared.
#[test]
fn strategy_2_has_shape_of_strategy_1() {
    for (at, metadata) in METADATA.into_iter().enumerate() {
        let measured = measured_efficiency(2, metadata);
        assert!(measured < PAPER[2][at] && measured > PAPER[0][at] - 0.15, "{metadata}: {measured:.3}");
    }
}
