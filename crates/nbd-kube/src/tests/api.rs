use super::*;

#[test]
fn a_list_has_all_its_pages() {
    let world = World::new([true; 3]);
    world.edit(MACHINES, "/metadata/continue", json!("a%41"));
    world.set("/nodes?limit=250&continue=a%41", machines([true; 3]));
    assert_eq!(world.site().machines().unwrap().len(), 6);
}

#[test]
fn each_call_has_the_current_token() {
    let world = World::new([true; 3]);
    let site = world.site();
    for token in ["old", "new"] {
        std::fs::write(&world.mock.token, token).unwrap();
        site.machines().unwrap();
        let call = world.calls(MACHINES).pop().unwrap();
        assert_eq!(call.headers["authorization"], format!("Bearer {token}"));
    }
}

#[test]
fn only_kubernetes_can_say_that_an_object_is_missing() {
    let kubernetes = Mock::start(|_| (404, json!({"message": "not found"})));
    assert!(kubernetes.api.get::<Value>("/object").unwrap().is_none());
    let proxy = Mock::start(|_| (404, json!("no route")));
    assert!(proxy.api.get::<Value>("/object").is_err());
}
