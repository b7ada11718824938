//! Checks that the manual's payment code comes from the recipes that `tests/external/sql` runs, and
//! that the recipes agree.

use raftlock_harness::manual::{read, text_files};

const TABLES: &str = "examples/service/tables.sql";
const RECIPES: [&str; 6] = [
    "examples/service/src/payments.rs",
    "client/python/examples/payments.py",
    "client/python/examples/django_payments.py",
    "client/go/examples/payments/payments.go",
    "client/javascript/examples/payments.mjs",
    "client/java/examples/Payments.java",
];

fn on_one_line(code: &str) -> String {
    Vec::from_iter(code.split_whitespace()).join(" ")
}

fn handles_money(code: &str) -> bool {
    let is_money = |word: &str| {
        ["pay", "charge", "charged", "charging", "cents", "ledger", "balance"].contains(&word)
    };
    code.to_lowercase().split(|c: char| !c.is_alphabetic()).any(is_money)
}

#[test]
fn all_payment_code_in_the_manual_is_an_excerpt_of_a_recipe() {
    let sources =
        Vec::from_iter(RECIPES.iter().chain([&TABLES]).map(|path| on_one_line(&read(path))));
    let mut excerpts = 0;
    for (path, page) in text_files("").iter().filter(|(path, _)| path.ends_with(".md")) {
        let blocks =
            page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
        for (_, code) in blocks.filter(|(_, code)| handles_money(code)) {
            let is_excerpt = sources.iter().any(|source| source.contains(&on_one_line(code)));
            assert!(is_excerpt, "{path} has payment code that is in no recipe:\n{code}");
            excerpts += 1;
        }
    }
    assert!(excerpts >= 3, "the payments guide shows the tables, the statements and `pay`");
}

#[test]
fn every_recipe_says_that_a_decline_is_not_an_error() {
    for path in RECIPES {
        assert!(read(path).contains("decline is not an error."), "{path}");
    }
    // Only the full run compiles this recipe.
    assert!(
        read(RECIPES[0])
            .contains("#[must_use = \"the payment may not have been charged\"]\npub enum Payment")
    );
}

#[test]
fn all_recipes_use_the_same_statements_and_retry_window() {
    let portable = |code: &str| {
        ["$1", "$2", "$3", "%s"]
            .iter()
            .fold(on_one_line(code), |code, parameter| code.replace(parameter, "?"))
    };
    let rust = read(RECIPES[0]);
    let constants =
        Vec::from_iter(rust.split(": &str = \"").skip(1).filter_map(|rest| rest.split('"').next()));
    assert_eq!(constants.len(), 5);
    for path in RECIPES {
        for constant in &constants {
            assert!(portable(&read(path)).contains(&portable(constant)), "{path} lacks {constant}");
        }
    }
}
