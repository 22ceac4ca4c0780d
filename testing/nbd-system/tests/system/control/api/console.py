"""Uses the web console as an operator does. console.rs starts the cluster and this script.

Arguments: with-javascript, without-javascript, backups or outage, the server's URL, Chromium, and
its driver. With CINDERBLOCK_SCREENSHOTS set to a directory, each inspected page is saved there.
"""

import os
import re
import sys
import time
from importlib.resources import files
from pathlib import Path
from urllib.parse import urlsplit

from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.wait import WebDriverWait

# Selenium must not download a browser, send statistics or reach its driver through a proxy.
os.environ.update(SE_OFFLINE="true", SE_AVOID_STATS="true", no_proxy="*")
for variable in ["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"]:
    os.environ.pop(variable, None)

MODE, SERVER, CHROMIUM, DRIVER = sys.argv[1:]
HAS_JAVASCRIPT = MODE != "without-javascript"
AXE = (files("selenium_axe_python") / "axe-core" / "axe.min.js").read_text(encoding="utf-8")
DEADLINE_S = 60

# The start of "All is well". A busy disk turns this into "All shards are healthy, but".
HEALTHY = "All "

# Needs escaping in HTML, in a URL and in a shell, and has no place for a line break.
NAME = "<b>it's</b>/&?#" + "x" * 70


def start_browser() -> webdriver.Chrome:
    options = webdriver.ChromeOptions()
    options.binary_location = CHROMIUM
    for argument in [
        "--headless",
        # CI runs as root in a container. The browser loads only the pages under test.
        "--no-sandbox",
        "--disable-dev-shm-usage",
        "--disable-gpu",
        # The browser talks to the server under test, and to nothing else.
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--no-proxy-server",
        f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {urlsplit(SERVER).hostname}",
    ]:
        options.add_argument(argument)
    preferences: dict[str, bool | int] = {"credentials_enable_service": False}
    if not HAS_JAVASCRIPT:
        preferences["profile.managed_default_content_settings.javascript"] = 2
    options.add_experimental_option("prefs", preferences)
    options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
    return webdriver.Chrome(options, webdriver.ChromeService(DRIVER))


def ask(request: str) -> None:
    """Lets console.rs act on the cluster."""
    print(request)
    assert sys.stdin.readline() == "done\n"


def find(selector: str) -> WebElement:
    return browser.find_element(By.CSS_SELECTOR, selector)


def wait_for(selector: str, wanted: str, reload: bool = False) -> None:
    """Waits until an element contains the text."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            found = find(selector).text.replace("\N{NO-BREAK SPACE}", " ")
        except WebDriverException as error:
            # The browser may be between two pages.
            found = error.msg
        else:
            if wanted in found:
                return
        assert time.monotonic() < deadline, f"{selector} lacks {wanted!r}: {found}"
        time.sleep(0.1)
        if reload:
            browser.refresh()


def watch_for(selector: str, wanted: str) -> None:
    """Waits for a change of the cluster. Only a user without JavaScript has to reload."""
    wait_for(selector, wanted, reload=not HAS_JAVASCRIPT)


def follow(link: str, heading: str) -> None:
    browser.find_element(By.LINK_TEXT, link).click()
    wait_for("h1", heading)


def press(*keys: str) -> None:
    ActionChains(browser).send_keys(*keys).perform()


def fill(selector: str, text: str) -> None:
    find(selector).clear()
    find(selector).send_keys(text)


def emulate(width: int, scheme: str, height: int = 800) -> None:
    metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    features = [{"name": "prefers-color-scheme", "value": scheme}]
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})


def inspect() -> None:
    """Checks the page on a phone in the dark scheme, and on a desktop in the light scheme."""
    if not HAS_JAVASCRIPT:
        return
    browser.execute_script(AXE)
    for width, scheme in [(320, "dark"), (1280, "light")]:
        emulate(width, scheme)
        where = f"{browser.current_url}, {width} pixels, {scheme}"
        findings = browser.execute_script("""
            const options = { resultTypes: ["violations"], preload: false };
            const { violations } = await axe.run(options);
            return violations.flatMap((rule) => rule.nodes.map((at) => [rule.id, at.html]));""")
        assert not findings, f"{where}: {findings}"
        overflow = "const it = document.documentElement; return it.scrollWidth - it.clientWidth"
        assert browser.execute_script(overflow) <= 0, f"{where}: the page scrolls sideways"
        lines = browser.execute_script("""
            const range = document.createRange();
            range.selectNodeContents(document.querySelector(".brand") ?? document.head);
            return range.getClientRects().length;""")
        assert lines <= 1, f"{where}: the product's name has {lines} lines"
        if directory := os.environ.get("CINDERBLOCK_SCREENSHOTS"):
            height = browser.execute_script("return document.documentElement.scrollHeight")
            emulate(width, scheme, height)
            page = urlsplit(browser.current_url).path.replace("/", "-")
            browser.save_screenshot(f"{directory}/{MODE}{page}-{width}.png")
            emulate(width, scheme)


def log_in() -> None:
    browser.get(f"{SERVER}/console")
    wait_for("h1", "Log in")
    inspect()
    fill("#token", "secret" + Keys.ENTER)
    watch_for("#sentence", HEALTHY)
    assert find("#pause").is_displayed() == HAS_JAVASCRIPT
    inspect()


def create_by_keyboard() -> None:
    follow("Volumes", "Volumes")
    wait_for(".empty", "There are no volumes yet.")
    # The first stop skips the navigation.
    press(Keys.TAB, Keys.ENTER, Keys.TAB, Keys.TAB, Keys.ENTER)
    wait_for("h1", "Create a volume")
    press(Keys.TAB, Keys.ENTER, Keys.TAB, NAME, Keys.TAB, "huge", Keys.TAB, Keys.TAB, "team=a")
    if HAS_JAVASCRIPT:
        wait_for("#command", r"volume create '<b>it'\''s</b>/&?#" + "x" * 70 + "' --size huge")
    press(Keys.TAB, Keys.ENTER)
    wait_for("#size-help", '"huge" is not a size')
    inspect()
    fill("#size", "8MiB" + Keys.ENTER)
    wait_for("#notice", "The volume was created.")
    wait_for("#volume", NAME)


def grow() -> None:
    follow("Grow", "Grow volume")
    fill("#size", "1.5GiB" + Keys.ENTER)
    wait_for("#notice", "The volume has its new size.")
    wait_for("#size", "1.5 GiB")


def take_and_delete_snapshots() -> None:
    follow("Take snapshot", "Take snapshot of")
    fill("#name", "a b" + Keys.ENTER)
    wait_for("#failure", "Correct the marked fields.")
    inspect()
    fill("#name", "monday" + Keys.ENTER)
    wait_for("#notice", "The snapshot was taken.")
    follow("Take snapshot", "Take snapshot of")
    find("#name").send_keys(Keys.ENTER)
    wait_for("#snapshot-list tbody tr:nth-child(2)", "monday")
    follow("Delete snapshot", "Delete snapshot")
    wait_for("#command", "snapshot rm")
    find("button.danger").click()
    wait_for("#notice", "The snapshot was deleted.")
    wait_for("#snapshot-list tbody tr:only-child", "monday")


def watch_a_client() -> None:
    delete = browser.find_element(By.LINK_TEXT, "Delete")
    if HAS_JAVASCRIPT:
        browser.execute_script("arguments[0].focus()", delete)
    ask(f"write {NAME}")
    watch_for("#volume", "Attached")
    watch_for(".pair > :last-child", "p50")
    if HAS_JAVASCRIPT:
        assert browser.switch_to.active_element == delete, "a refresh keeps the focus"
    inspect()
    follow("Access", "Access")
    inspect()
    for page in ["Clients", "Shards", "Nodes", "Capacity", "Events", "Operations", "Volumes"]:
        follow(page, page)
        inspect()


def use_a_phone() -> None:
    emulate(390, "light")
    find("tbody th a").click()
    wait_for("#copies", "3 of 3")
    assert not find("#snapshot-list").is_displayed()
    browser.find_element(By.LINK_TEXT, "Snapshots").click()
    wait_for("#snapshot-list", "monday")
    assert not find("#menu").is_displayed()
    find("[popovertarget]").click()
    follow("Volumes", "Volumes")
    emulate(1280, "light")


def search_and_delete() -> None:
    fill("[name=q]", "other" + Keys.ENTER)
    wait_for(".empty", "No volume matches.")
    fill("[name=q]", "it's" + Keys.ENTER)
    wait_for("tbody", "team=a")
    find("tbody th a").click()
    wait_for("h1", "<b>it's</b>")
    follow("Delete", "Delete volume")
    find("[name=with_snapshots]").click()
    find("button.danger").click()
    wait_for("#failure", "Detach the clients")
    inspect()
    find("[name=force]").click()
    find("button.danger").click()
    wait_for("#notice", "The volume was deleted.")
    wait_for(".empty", "There are no volumes yet.")


def submit(form: str, fields: dict[str, str], notice: str) -> None:
    browser.get(f"{SERVER}/console/{form}")
    for field, text in fields.items():
        if find(f"#{field}").tag_name != "select":
            find(f"#{field}").clear()
        find(f"#{field}").send_keys(text)
    find("#action button").click()
    wait_for("#notice", notice)


def clone_rename_and_undelete() -> None:
    submit("capacity/keep-deleted", {"keep_deleted_seconds": "1h"}, "The new time applies")
    submit("volumes/create", {"name": "db"}, "was created")
    submit("volumes/clone?source=db", {"name": "test"}, "was created")
    submit("volumes/rename?volume=test", {"name": NAME}, "has its new name")
    follow("Edit", "Edit volume")
    fill("#labels", "team=b")
    find("#action button").click()
    wait_for("#volume", "team=b")
    follow("Volumes", "Volumes")
    for box in browser.find_elements(By.NAME, "selected"):
        box.click()
    find("#bulk button:last-child").click()
    wait_for("#action", "You can undelete for 60 min")
    inspect()
    find("button.danger").click()
    wait_for(".empty", "There are no volumes yet.")
    follow("Deleted", "Deleted volumes")
    inspect()
    follow("Undelete", "Undelete volume")
    find("#action button").click()
    wait_for("#notice", "The volume is back.")


def set_up_backups() -> None:
    submit("volumes/create", {"name": NAME, "size": "8MiB"}, "was created")
    ask(f"write {NAME}")
    follow("Backups", "Backups")
    wait_for("#last-backups", "never")
    inspect()
    repository = Path.home() / "repository"
    ask(f"init {repository}")
    follow("Add repository", "Add repository")
    fill("#key_file", repository.with_suffix(".key").read_text(encoding="utf-8"))
    fill("#location", str(repository))
    fill("#name", "disk")
    wait_for("#command", "repo add disk")
    fetched = "return performance.getEntriesByType('resource').map((it) => it.name).join()"
    addresses = browser.execute_script(fetched)
    assert "name=disk" in addresses, addresses
    assert "key_file" not in addresses, "no address may have the key"
    inspect()
    find("#action button").click()
    wait_for("#notice", "Keep its key file")
    follow("Add job", "Add job")
    inspect()
    fill("#name", "nightly")
    fill("#at", "02:00" + Keys.ENTER)
    wait_for("#notice", "The job was saved.")
    follow("Run", "Run job nightly")
    find("#action button").click()
    wait_for("#progress", "Done")


def restore() -> None:
    follow("All backups", "Backups")
    wait_for("#last-backups", "ago, in disk")
    find("#last-backups th a").click()
    wait_for("h1", "Backups of")
    inspect()
    follow("Restore", "Restore")
    fill("#new_name", "team/again" + Keys.ENTER)
    wait_for("#progress", "Done")
    inspect()
    follow("Show the volume", "team/again")
    ask("check team/again")
    follow("Backups", "Backups")
    wait_for("#work", "Restores")
    inspect()


def set_quota_and_receiver() -> None:
    submit("projects/quota", {"name": "team", "quota": "8MiB"}, "has its new quota")
    wait_for("#projects", "8 MiB of 8 MiB")
    inspect()
    submit("notifications/pause", {"seconds": "1h"}, "The pause was changed.")
    follow("Add receiver", "Add receiver")
    inspect()
    submit("notifications/add", {"name": "ops", "url": f"{SERVER}/hook"}, "was added")
    inspect()


def shape_of_writes() -> str:
    """One letter for each step of the last minutes: w with writes, 0 without, - in a gap."""
    points = browser.execute_script("""
        const headers = { Authorization: "Bearer secret" };
        const answer = await fetch("/api/v1/cluster/history", { headers });
        return (await answer.json()).points.map((it) => it.io?.writes.per_second ?? null);""")
    return "".join("-" if rate is None else "w" if rate else "0" for rate in points).lstrip("-")


def wait_for_shape(pattern: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not re.search(pattern, shape := shape_of_writes()):
        assert time.monotonic() < deadline, f"the history {shape!r} lacks {pattern!r}"
        time.sleep(1)


def tell_of_an_outage() -> None:
    submit("volumes/create", {"name": "db", "size": "64MiB"}, "was created")
    ask("load db")
    ask("add spare")
    submit("nodes/placement", {"placement": "Auto", "replace_after_seconds": "10s"}, "changed")
    wait_for_shape("w")
    browser.get(f"{SERVER}/console")
    leader = browser.page_source.split('data-label="Leader">')[1].split("<")[0]
    ask(f"kill {leader}")
    follow("Events", "Events")
    follow("Every event", "Events")
    wait_for("#events", "The new replica on spare has all data")
    wait_for("#events", f"A replica on {leader} was removed")

    others = [node for node in ["nbd-1-1", "nbd-1-2", "nbd-1-3", "spare"] if node != leader]
    # A node saves its records once a second.
    time.sleep(2)
    for name in [*others, "control"]:
        ask(f"kill {name}")
    # The gap has two steps, because an election alone can leave one step without a leader.
    time.sleep(21)
    for name in [*others, "control"]:
        ask(f"start {name}")
    browser.get(f"{SERVER}/console")
    wait_for_shape("w.*--.*w")

    follow("Events", "Events")
    find("#events summary").click()
    clock = find("#clock").text
    WebDriverWait(browser, DEADLINE_S).until(lambda _: find("#clock").text != clock)
    assert find("details[open] p").is_displayed(), "a refresh keeps an incident open"
    inspect()
    browser.get(f"{SERVER}/console/events?show=all")
    story = "\n".join(reversed(find("#events").text.splitlines()))
    # A repair removes the dead voter just before it promotes the new one. The leader reports both
    # in the other order if it notices them together.
    for step in ["The new replica on spare has all data", f"A replica on {leader} was removed"]:
        chapters = [
            "Created the volume",
            f"Node {leader} is down",
            f"instead of {leader}",
            f"from {leader} to spare .reason: repair",
            step,
            "has started",
            "leads shard 0",
        ]
        assert re.search("(?s:.*)".join(chapters), story, re.IGNORECASE), story
    inspect()
    follow("History", "History")
    writes = find(".chart path.c2").get_attribute("d") or ""
    assert writes.count("M") > 1, f"the line must break at the outage: {writes}"
    assert find(".chart path.warn").get_attribute("d"), "the chart must mark the dead node"
    ActionChains(browser).move_to_element(find(".chart")).perform()
    wait_for("#pointer p", "Writes: ")
    find("h1").click()
    inspect()
    for page in ["nodes/show?node=spare", "volumes/show?name=db", "capacity", "nodes", "shards"]:
        browser.get(f"{SERVER}/console/{page}")
        inspect()


def lose_nodes() -> None:
    browser.get(f"{SERVER}/console")
    watch_for("#sentence", HEALTHY)
    leader = browser.page_source.split('data-label="Leader">')[1].split("<")[0]
    ask(f"kill {leader}")
    watch_for("#sentence", f"Node {leader} does not answer. The volume works, with 2 of 3 copies.")
    find("#advice summary").click()
    wait_for("#remedies", f"start {leader}")
    inspect()
    second = "nbd-1-2" if leader == "nbd-1-1" else "nbd-1-1"
    ask(f"kill {second}")
    both = " and ".join(sorted([leader, second]))
    watch_for("#sentence", f"Nodes {both} do not answer. All volumes wait")
    inspect()
    follow("What to do", "Troubleshooting")
    wait_for("tr:has(:target)", "shard_down")
    inspect()
    browser.get(f"{SERVER}/console")


def check_log() -> None:
    """Fails for errors of the script and for violations of the content security policy."""
    errors = [entry for entry in browser.get_log("browser") if entry["source"] != "network"]
    assert not errors, errors


def do_daily_work() -> None:
    create_by_keyboard()
    grow()
    take_and_delete_snapshots()
    watch_a_client()
    use_a_phone()
    search_and_delete()
    clone_rename_and_undelete()
    lose_nodes()
    check_log()
    if HAS_JAVASCRIPT:
        ask("kill control")
        wait_for("#stale", "This page is out of date. The control API does not answer.")
    else:
        find(".user button").click()
        wait_for("h1", "Log in")
        browser.get(f"{SERVER}/console/nodes")
        wait_for("h1", "Log in")


browser = start_browser()
try:
    emulate(1280, "light")
    log_in()
    if MODE == "outage":
        tell_of_an_outage()
    elif MODE == "backups":
        set_up_backups()
        restore()
        set_quota_and_receiver()
        check_log()
    else:
        do_daily_work()
finally:
    browser.quit()
