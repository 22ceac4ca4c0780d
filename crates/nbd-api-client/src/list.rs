//! Fetches lists that have several pages.

use std::collections::BTreeSet;

use nbd_api::Page;
use serde::de::DeserializeOwned;

use crate::requests::List;
use crate::{Client, Error, Request, Url};

/// The largest page size that the control API allows.
const PAGE_ITEMS_MAX: u64 = 1000;

/// How much of a list to fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListScope {
    /// A short list without paging, such as shards or nodes.
    Unpaged,
    /// All items, in large pages.
    All,
    /// At most this many items, in large pages.
    First(u64),
}

impl From<Option<u64>> for ListScope {
    fn from(limit: Option<u64>) -> Self {
        limit.map_or(Self::All, Self::First)
    }
}

impl Client {
    /// Fetches all items of a list.
    ///
    /// # Errors
    /// A request fails, or the list lacks the items of a shard.
    pub fn list<T: DeserializeOwned>(&self, url: &Url) -> Result<Vec<T>, Error> {
        let mut items = Vec::new();
        for page in self.pages(url, ListScope::All) {
            let page = page?;
            if let Some(&shard) = page.missing_shards.first() {
                return Err(Error::MissingShard(shard));
            }
            items.extend(page.items);
        }
        Ok(items)
    }

    /// Fetches a list as one page, which names the shards whose items are missing.
    pub fn collect<T: DeserializeOwned>(
        &self,
        list: &List<T>,
        scope: ListScope,
    ) -> Result<Page<T>, Error> {
        let (mut items, mut missing) = (Vec::new(), BTreeSet::new());
        for page in self.pages(list.url(), scope) {
            let page = page?;
            items.extend(page.items);
            missing.extend(page.missing_shards);
        }
        Ok(Page { items, next: None, missing_shards: Vec::from_iter(missing) })
    }

    /// Fetches one page in each step. An error is the last step.
    pub fn pages<T: DeserializeOwned>(
        &self,
        url: &Url,
        scope: ListScope,
    ) -> impl Iterator<Item = Result<Page<T>, Error>> {
        let mut pager = Pager::new(url, scope);
        std::iter::from_fn(move || {
            let request = pager.next_request()?;
            Some(request.and_then(|request| Ok(pager.accept(self.ask(&request)?))))
        })
    }
}

/// Says which request fetches the next page of a list. It does no I/O.
#[derive(Debug)]
pub struct Pager {
    url: Url,
    scope: ListScope,
    left: u64,
    cursor: Option<String>,
    /// `None` after the last page, and until the requested page has arrived.
    next: Option<Result<(), Error>>,
}

impl Pager {
    pub fn new(url: &Url, scope: ListScope) -> Self {
        let left = match scope {
            ListScope::Unpaged | ListScope::All => u64::MAX,
            ListScope::First(limit) => limit,
        };
        Self { url: url.clone(), scope, left, cursor: None, next: Some(Ok(())) }
    }

    pub fn next_request<T>(&mut self) -> Option<Result<Request<Page<T>>, Error>> {
        let size = (self.scope != ListScope::Unpaged).then_some(self.left.min(PAGE_ITEMS_MAX));
        let request = Request::get(self.url.clone()).with("limit", size);
        Some(self.next.take()?.map(|()| request.with("cursor", self.cursor.as_ref())))
    }

    /// Takes the reply to the last request. Returns it without the items beyond the scope.
    pub fn accept<T>(&mut self, mut page: Page<T>) -> Page<T> {
        page.items.truncate(usize::try_from(self.left).unwrap_or(usize::MAX));
        self.left -= page.items.len() as u64;
        if page.next.is_some() && self.left > 0 {
            let is_new = page.next != self.cursor;
            self.next = Some(if is_new { Ok(()) } else { Err(Error::RepeatedPage) });
            self.cursor.clone_from(&page.next);
        }
        page
    }
}
