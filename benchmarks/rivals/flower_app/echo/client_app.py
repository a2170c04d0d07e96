"""A ClientApp that replies with a payload of the same size. Its values differ, because Flower deduplicates."""

from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Build the reply."""
    content = RecordDict()
    if record := message.content.array_records.get("arrays"):
        content["arrays"] = ArrayRecord([numbers + context.node_id % 1000 for numbers in record.to_numpy_ndarrays()])
    return Message(content=content, reply_to=message)
