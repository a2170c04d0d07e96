"""Flower's ClientApp. It is a separate module so that Ray's actors import it once and keep the model loaded."""

from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from rival_client import client_in


def app_in(folder: str) -> ClientApp:
    """Build the app for the clients whose images are in this folder."""
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        """Train one client for one round."""
        weights = message.content.array_records["arrays"].to_numpy_ndarrays()
        trained = client_in(folder).train(weights, int(context.node_config["partition-id"]))
        return Message(RecordDict({"arrays": ArrayRecord(trained)}), reply_to=message)

    return app
