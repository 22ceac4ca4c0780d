//! The API reference at `/docs/`: Swagger UI, served from files inside the program.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::sync::LazyLock;

use axum::Router;
use axum::extract::Path;
use axum::http::header;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use flate2::bufread::DeflateDecoder;

use crate::service::problem::ErrorResponse;

/// From the build script: the name of each file, whether it is deflated, and its bytes.
const PACKED: &[(&str, bool, &[u8])] = include!(concat!(env!("OUT_DIR"), "/reference.rs"));

/// Replaces the start script of Swagger UI. Without `validatorUrl: null`, the page would send the
/// address of the API to a public validator.
const INITIALIZER: &str = r##"window.onload = () => {
  window.ui = SwaggerUIBundle({
    url: "/openapi.json",
    dom_id: "#swagger-ui",
    deepLinking: true,
    validatorUrl: null,
    presets: [SwaggerUIBundle.presets.apis, SwaggerUIStandalonePreset],
    layout: "StandaloneLayout",
  });
};
"##;

/// The files of the page, by name. The first request unpacks them.
static FILES: LazyLock<HashMap<&str, Vec<u8>>> =
    LazyLock::new(|| unpack().expect("the files are constant, and a test unpacks them"));

pub(super) fn router() -> Router {
    Router::new()
        .route("/docs", get(async || Redirect::to("/docs/")))
        .route("/docs/", get(async || file("index.html")))
        .route("/docs/{*name}", get(async |Path(name): Path<String>| file(&name)))
}

fn file(name: &str) -> Response {
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html",
        Some("css") => "text/css",
        Some("js") => "text/javascript",
        Some("png") => "image/png",
        _ => "application/octet-stream",
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        // The page can send changes, so no other site may lead a user to click in it.
        (header::CONTENT_SECURITY_POLICY, "frame-ancestors 'none'"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    match FILES.get(name) {
        Some(content) => (headers, &content[..]).into_response(),
        None => {
            ErrorResponse::not_found("unknown file: the reference is at /docs/").into_response()
        }
    }
}

fn unpack() -> io::Result<HashMap<&'static str, Vec<u8>>> {
    let mut files = HashMap::new();
    for &(name, is_deflated, packed) in PACKED {
        let mut content = Vec::new();
        if is_deflated {
            DeflateDecoder::new(packed).read_to_end(&mut content)?;
        } else {
            content.extend_from_slice(packed);
        }
        files.insert(name, content);
    }
    files.insert("swagger-initializer.js", INITIALIZER.into());
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_all_its_files_and_adds_little_to_the_program() {
        let page = String::from_utf8_lossy(&FILES["index.html"]);
        let links = page.split(" src=\"").skip(1).chain(page.split(" href=\"").skip(1));
        let links = Vec::from_iter(links.filter_map(|rest| rest.split('"').next()));
        assert_eq!(links.len(), 7);
        for link in links {
            assert!(FILES.contains_key(link.trim_start_matches("./")), "{link}");
        }
        assert!(PACKED.iter().map(|(.., bytes)| bytes.len()).sum::<usize>() < 600_000);
    }
}
