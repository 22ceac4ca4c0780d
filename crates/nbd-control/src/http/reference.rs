//! The API reference at `/docs/`: Swagger UI, served from its archive inside the program.
//!
//! The crate `utoipa-swagger-ui` would unpack the same archive in a build script. Its dependencies
//! would make the first build 3 % longer.

use std::collections::HashMap;
use std::io::Read as _;
use std::sync::LazyLock;

use anyhow::{Result, ensure};
use axum::Router;
use axum::extract::Path;
use axum::http::header;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use flate2::bufread::DeflateDecoder;
use rawzip::{CompressionMethod, ZipArchive};
use utoipa_swagger_ui_vendored::SWAGGER_UI_VENDORED;

use super::problem::ErrorResponse;

/// Replaces the start script of the archive. Without `validatorUrl: null`, the page would send the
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
static FILES: LazyLock<HashMap<String, Vec<u8>>> =
    LazyLock::new(|| unpack().expect("the archive is constant, and a test unpacks it"));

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

/// Unpacks the folder `dist`. The rest of the archive is source code.
fn unpack() -> Result<HashMap<String, Vec<u8>>> {
    let archive = ZipArchive::from_slice(SWAGGER_UI_VENDORED)?;
    let mut files = HashMap::new();
    for record in archive.entries() {
        let record = record?;
        let path = String::from_utf8_lossy(record.file_path().as_bytes());
        let name = path.split_once('/').and_then(|(_, path)| path.strip_prefix("dist/"));
        let Some(name) = name.filter(|_| !record.is_dir()) else { continue };
        let packed = archive.get_entry(record.wayfinder())?.data();
        let mut content = Vec::new();
        if record.compression_method() == CompressionMethod::STORE {
            content.extend_from_slice(packed);
        } else {
            DeflateDecoder::new(packed).read_to_end(&mut content)?;
        }
        ensure!(content.len() as u64 == record.uncompressed_size_hint(), "{name} is incomplete");
        files.insert(name.to_owned(), content);
    }
    files.insert("swagger-initializer.js".to_owned(), INITIALIZER.into());
    Ok(files)
}
