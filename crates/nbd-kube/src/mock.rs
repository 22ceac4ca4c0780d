//! An HTTP server on loopback that stands in for the counterparts of the service.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::api::Api;

#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// The method and the decoded URL, such as `GET /api/v1/nodes?limit=250`.
    pub(crate) line: String,
    pub(crate) body: Value,
    pub(crate) headers: HeaderMap,
}

pub(crate) struct Mock {
    pub(crate) api: Api,
    pub(crate) port: u16,
    pub(crate) token: NamedTempFile,
    pub(crate) calls: Arc<Mutex<Vec<Call>>>,
    _runtime: Runtime,
}

impl Mock {
    /// `answer` returns the status and the body. A refusal of Kubernetes has the field `message`.
    pub(crate) fn start(answer: impl FnMut(&Call) -> (u16, Value) + Send + 'static) -> Self {
        let (answer, calls) = (Arc::new(Mutex::new(answer)), Arc::new(Mutex::new(Vec::new())));
        let log = Arc::clone(&calls);
        let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: String| {
            let line = format!("{method} {uri}");
            let line = percent_decode_str(&line).decode_utf8_lossy().into_owned();
            let call =
                Call { line, headers, body: serde_json::from_str(&body).unwrap_or_default() };
            let (status, body) = (*answer.lock())(&call);
            log.lock().push(call);
            std::future::ready((StatusCode::from_u16(status).unwrap(), body.to_string()))
        };
        let runtime = nbd_service::program::runtime().worker_threads(1).build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        let router: Router = Router::new().fallback(handler);
        runtime.spawn(async move { axum::serve(listener, router).await });
        let token = NamedTempFile::new().unwrap();
        std::fs::write(&token, "first").unwrap();
        let api = Api::new(format!("http://127.0.0.1:{port}"), token.path().into(), None);
        Self { api, port, token, calls, _runtime: runtime }
    }
}
