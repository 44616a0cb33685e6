//! The official gRPC client for Rust. drivers.py describes the commands. This client has only a producer and a simple consumer.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rocketmq::conf::{ClientOption, ProducerOption, SimpleConsumerOption};
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use rocketmq::{Producer, SimpleConsumer};
use serde_json::{from_value, json, Value};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

enum Client {
    Producer(Producer),
    Simple(SimpleConsumer, FilterExpression),
}

#[derive(Default)]
struct State {
    clients: Mutex<HashMap<String, Arc<Client>>>,
    received: Mutex<Vec<Arc<MessageView>>>,
}

fn main() -> Outcome<()> {
    let (runtime, state) = (tokio::runtime::Runtime::new()?, Arc::new(State::default()));
    for line in std::io::stdin().lines() {
        let (c, state): (Value, _) = (serde_json::from_str(&line?)?, state.clone());
        runtime.spawn(async move {
            match run(&state, &c).await {
                Ok(answer) => println!("{}", json!({"call": c["call"], "ok": answer})),
                Err(error) => println!("{}", json!({"call": c["call"], "error": error.to_string()})),
            }
        });
    }
    std::process::exit(0)
}

fn text(c: &Value, field: &str) -> String {
    c[field].as_str().unwrap_or_default().to_string()
}

fn seconds(c: &Value) -> Duration {
    Duration::from_secs(c["seconds"].as_u64().unwrap_or_default())
}

async fn run(state: &State, c: &Value) -> Outcome<Value> {
    let (verb, name) = (text(c, "verb"), text(c, "client"));
    if verb == "open" {
        let client = Arc::new(open(c).await?);
        state.clients.lock().unwrap().insert(name, client);
        return Ok(json!(true));
    }
    if verb == "close" {
        let client = state.clients.lock().unwrap().remove(&name);
        match client.and_then(Arc::into_inner).ok_or("the client is in use")? {
            Client::Producer(producer) => producer.shutdown().await?,
            Client::Simple(consumer, _) => consumer.shutdown().await?,
        }
        return Ok(json!(true));
    }
    let client = state.clients.lock().unwrap()[&name].clone();
    match (verb.as_str(), &*client) {
        ("send", Client::Producer(producer)) => Ok(json!({"id": send(producer, c).await?})),
        ("receive", Client::Simple(consumer, filter)) => {
            let count = from_value(c["count"].clone())?;
            let messages = consumer.receive_with(text(c, "topic"), filter, count, seconds(c)).await?;
            let mut received = state.received.lock().unwrap();
            let with_handle = |m| {
                let mut view = view(&m);
                view["handle"] = json!(received.len());
                received.push(Arc::new(m));
                view
            };
            Ok(messages.into_iter().map(with_handle).collect())
        }
        ("ack", Client::Simple(consumer, _)) => {
            let message = state.received.lock().unwrap()[from_value::<usize>(c["handle"].clone())?].clone();
            consumer.ack(&*message).await?;
            Ok(json!(true))
        }
        _ => Err(format!("{name} cannot {verb}").into()),
    }
}

async fn open(c: &Value) -> Outcome<Client> {
    let mut config = ClientOption::default();
    config.set_access_url(text(c, "endpoint"));
    match text(c, "kind").as_str() {
        "producer" => {
            let (mut option, name) = (ProducerOption::default(), text(c, "client"));
            option.set_topics(vec![text(c, "topic")]);
            let checker = move |_, m: MessageView| {
                println!("{}", json!({"client": name, "message": view(&m)}));
                match m.properties().get("check").map(String::as_str) {
                    Some("commit") => TransactionResolution::COMMIT,
                    _ => TransactionResolution::ROLLBACK,
                }
            };
            let mut producer = Producer::new_transaction_producer(option, config, Box::new(checker))?;
            producer.start().await?;
            Ok(Client::Producer(producer))
        }
        "simple" => {
            let mut option = SimpleConsumerOption::default();
            option.set_consumer_group(text(c, "group"));
            option.set_topics(vec![text(c, "topic")]);
            config.set_long_polling_timeout(seconds(c));
            let mut consumer = SimpleConsumer::new(option, config)?;
            consumer.start().await?;
            Ok(Client::Simple(consumer, FilterExpression::new(FilterType::Tag, text(c, "filter"))))
        }
        kind => Err(format!("this client has no {kind} consumer").into()),
    }
}

/// Returns the message's id.
async fn send(producer: &Producer, c: &Value) -> Outcome<String> {
    let mut m = MessageBuilder::builder().set_topic(text(c, "topic")).set_body(text(c, "body").into_bytes());
    if let Some(keys) = c.get("keys") {
        m = m.set_keys(from_value::<Vec<String>>(keys.clone())?);
    }
    if let Some(properties) = c.get("properties") {
        m = m.set_properties(from_value::<HashMap<String, String>>(properties.clone())?);
    }
    if let Some(tag) = c["tag"].as_str() {
        m = m.set_tag(tag);
    }
    if let Some(order) = c["order"].as_str() {
        m = m.set_message_group(order);
    }
    if let Some(due) = c["due"].as_i64() {
        m = m.set_delivery_timestamp(due / 1000);
    }
    let Some(end) = c["transaction"].as_str() else {
        return Ok(producer.send(m.build()?).await?.message_id().to_string());
    };
    let transaction = producer.send_transaction_message(m.enable_transaction().build()?).await?;
    let id = transaction.message_id().to_string();
    match end {
        "commit" => transaction.commit().await?,
        "rollback" => transaction.rollback().await?,
        _ => {}
    }
    Ok(id)
}

fn view(m: &MessageView) -> Value {
    json!({
        "id": m.message_id(), "topic": m.topic(), "body": String::from_utf8_lossy(m.body()), "tag": m.tag(), "keys": m.keys(),
        "properties": m.properties(), "order": m.message_group(), "attempt": m.delivery_attempt(), "host": m.born_host(),
        "born": m.born_timestamp() * 1000, "due": m.delivery_timestamp().map(|seconds| seconds * 1000),
    })
}
