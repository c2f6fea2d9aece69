//! The front end, which is embedded in the binary and needs no build step.

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;

const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        (
            concat!("/", $name),
            $content_type,
            include_str!(concat!("assets/", $name)),
        )
    };
}

/// The URL path, content type and content of each file.
const ASSETS: &[(&str, &str, &str)] = &[
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("assets/index.html"),
    ),
    asset!("style.css", "text/css; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("api.js", SCRIPT),
    asset!("app.js", SCRIPT),
    asset!("bytes.js", SCRIPT),
    asset!("cards.js", SCRIPT),
    asset!("chart.js", SCRIPT),
    asset!("demo.js", SCRIPT),
    asset!("dom.js", SCRIPT),
    asset!("editor.js", SCRIPT),
    asset!("ensemble.js", SCRIPT),
    asset!("focus.js", SCRIPT),
    asset!("form.js", SCRIPT),
    asset!("format.js", SCRIPT),
    asset!("lines.js", SCRIPT),
    asset!("loader.js", SCRIPT),
    asset!("node.js", SCRIPT),
    asset!("outcomes.js", SCRIPT),
    asset!("path.js", SCRIPT),
    asset!("recipes.js", SCRIPT),
    asset!("route.js", SCRIPT),
    asset!("tree.js", SCRIPT),
    asset!("widgets.js", SCRIPT),
    asset!("writes.js", SCRIPT),
];

/// Returns the routes of the assets. They contain no data, so they need no token.
pub(super) fn router() -> Router {
    let mut router = Router::new();
    for &(path, content_type, content) in ASSETS {
        let serve = move || async move { ([(CONTENT_TYPE, content_type)], content) };
        router = router.route(path, get(serve));
    }
    router
}
