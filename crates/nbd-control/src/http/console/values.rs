//! Turns the values of forms and links into parameters for the handlers of the API.

use axum::extract::Form;
use axum::extract::rejection::FormRejection;
use nbd_console::access_pages::Receipt;

use crate::http::input::{Params, body_read_error};
use crate::service::problem::ErrorResponse;

/// The body of a submitted form.
pub(super) type Submitted = Result<Form<Vec<(String, String)>>, FormRejection>;

/// What a submitted form has done.
pub(super) enum Outcome {
    Changed,
    /// With the id of the operation.
    Started(String),
    Receipt(Receipt),
}

pub(super) fn required<'a>(given: &'a Params, name: &str) -> Result<&'a str, ErrorResponse> {
    let value = given.one(name).filter(|value| !value.is_empty());
    value.ok_or_else(|| ErrorResponse::malformed(name, "is required"))
}

pub(super) fn fields(submitted: Submitted) -> Result<Params, ErrorResponse> {
    match submitted {
        Ok(Form(pairs)) => Ok(Params::new(pairs)),
        Err(rejection) => Err(body_read_error(rejection.status(), rejection.body_text())),
    }
}

/// The parameters for a handler of the API. Browsers also send empty fields, which mean "absent".
pub(super) fn params(pairs: &[(&str, &str)]) -> Params {
    let given = pairs.iter().filter(|(_, value)| !value.is_empty());
    Params::new(given.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
}
