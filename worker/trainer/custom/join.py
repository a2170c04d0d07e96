"""`raflora.join`: a training loop of one's own takes part in a federation, round by round."""

import os
import time
import warnings
from collections.abc import Callable
from math import isfinite
from os import PathLike
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import torch

from raflora.common.errors import InvalidRequest, NotFinite, RafloraError
from raflora.common.lora import codec
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.custom.adapting import adapt, device_of, digest_of_base, name_of_base
from raflora.worker.trainer.custom.connection import Order, Orders, error_of
from raflora.worker.trainer.custom.in_memory import tell_if_changed
from raflora.worker.trainer.custom.measured import Measured, Metrics, checked, outcomes_in
from raflora.worker.trainer.custom.together import connected
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer.hub_code import leave_hub_kernels
from raflora.worker.trainer.measuring.learnt import tell_if_nothing
from raflora.worker.trainer.model.adapter import (
    LiveAdapter,
    let_learn,
    read_adapter,
    read_update,
    set_dropout,
    write_adapter,
)
from raflora.worker.trainer.model.handed_out import read_remainder, read_slice
from raflora.worker.trainer_protocol import (
    End,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    ModelOrder,
    ProgressMade,
    Train,
    Trained,
)

_WHAT_TO_CHECK = "give the optimizer what requires gradients in the joined model, and make it after joining"


def join(
    settings: "str | PathLike[str]",
    model: Any,
    *,
    num_examples: int,
    evaluate: Callable[[], Measured] | None = None,
    num_test_examples: int = 0,
) -> "Site":
    """Takes part in a federation with a training loop of your own.

    with raflora.join("worker.toml", model, num_examples=len(data)) as site:
        for round in site:                                # waits for work; the adapter of this round is in the model
            loss = my_training(model, round.plan)
            round.submit(metrics={"train_loss": loss})

    `settings` are those of `raflora worker`, without [model] and [data]; the federation's model.task is "custom".
    `model` is a torch, transformers or PEFT model that you loaded; it gets the federation's LoRA layers here, so build
    your optimizer afterwards. `num_examples` is how many you train on: the weight of this site, and the most that a
    round may say. With `evaluate`, which returns metrics on `num_test_examples` of yours, this site evaluates every
    published adapter too.

    Raises what `raflora worker` would end with (raflora.errors). Without `with`, call `site.close()`.
    """
    return joined(
        settings,
        model,
        _refuse_privacy,
        num_examples=num_examples,
        evaluate=evaluate,
        num_test_examples=num_test_examples,
    )


def joined(
    settings: "str | PathLike[str]",
    model: Any,
    check_privacy: Callable[[], None],
    *,
    num_examples: int,
    evaluate: Callable[[], Measured] | None,
    num_test_examples: int,
) -> "Site":
    """The same for who can train as `Round.privacy` says; the check raises NotPrivate if that is impossible."""
    if num_examples < 1:
        raise InvalidRequest(f"join: num_examples {num_examples}; at least 1 is expected")
    if (evaluate is None) != (num_test_examples < 1):
        raise InvalidRequest("join: evaluate and num_test_examples go together; give both or neither")
    leave_hub_kernels(model)
    site = Site(
        connected(str(Path(settings))),
        model,
        check_privacy,
        evaluate=evaluate,
        num_examples=num_examples,
        num_test_examples=num_test_examples,
    )
    try:
        site._prepare()
    except BaseException as error:
        site._leave(error)
        raise
    return site


class Round:
    """One round of this site: train the model, then `submit`."""

    def __init__(self, site: "Site", order: Order, request: Train, given: Adapter) -> None:
        self.number = request.round
        """Of the federation, from 1."""
        self.plan: TrainingPlan = request.plan
        """What the federation asks: learning_rate, local_steps or local_epochs, batch_size, seed, ..."""
        self.rank = request.lora_rank
        """Of the adapter in the model."""
        self.examples = request.examples
        """In a simulation the rows of the experiment's training data that this client has; else empty: all of yours."""
        self.privacy = request.privacy
        """What the site's policy asks, and its ledger has written down; always None in a loop of your own."""
        self.is_at_home = request.keeps_steps
        """The federation is over, and this trains the site's own adapter, which stays here (home = "afterwards")."""
        self._site = site
        self._order = order
        self._request = request
        self._given = given  # what was in the model at first
        self._began = time.monotonic()
        self._is_done = False

    @property
    def is_wanted(self) -> bool:
        """Whether anybody still waits for it: a round that missed its deadline may be left early."""
        return self._site._connection.is_wanted(self._order)

    def progress(self, step: int, total_steps: int, train_loss: float = 0.0) -> None:
        """Tells the operator how far the training is; optional."""
        loss = train_loss if isfinite(train_loss) else 0.0
        self._site._connection.tell(self._order, ProgressMade("training", step, total_steps, loss))

    def submit(self, *, num_examples: int | None = None, metrics: Metrics | None = None) -> bool:
        """Sends what is in the model. False if it is not sent: nobody wants it any more, or it holds NaN.

        `num_examples` is this round's weight, by itself that of `join`.
        """
        if self._is_done:
            raise InvalidRequest(f"round {self.number}: submitted already; wait for the next one: `for round in site`")
        if self._site._round is not self:
            raise InvalidRequest(f"round {self.number}: is over; submit within its turn of `for round in site`")
        declared = self._site.num_examples
        examples = declared if num_examples is None else num_examples
        if not 1 <= examples <= declared:
            raise InvalidRequest(
                f"round {self.number}: num_examples {examples}; 1 to {declared}, as joined, is expected"
            )
        told = checked(metrics or {})
        self._is_done = True
        return self._site._send(self, examples, told)

    def _restore(self) -> None:
        """Puts the adapter into the model that came with this round."""
        self._site._put(self._request)


class Site:
    """A place in a federation; made by `raflora.join`. Going through it gives the rounds."""

    def __init__(
        self,
        connection: Orders,
        model: Any,
        check_privacy: Callable[[], None],
        *,
        evaluate: Callable[[], Measured] | None,
        num_examples: int,
        num_test_examples: int,
    ) -> None:
        self.num_examples = num_examples
        """The most that a round of this site may say."""
        self.federation = ""
        """Its name."""
        self._connection = connection
        self._given = model
        self._evaluate = evaluate
        self._num_test_examples = num_test_examples
        self._check_privacy = check_privacy
        self._adapter: LiveAdapter | None = None
        self._order: ModelOrder | None = None
        self._loaded: Loaded | None = None
        self._round: Round | None = None
        self._is_closed = False

    @property
    def model(self) -> Any:
        """The model with LoRA, as PEFT has it: `site.model.save_pretrained(folder)` keeps the adapter."""
        return self._live.live

    def close(self) -> None:
        """Leaves the federation; a round that was not submitted is given back."""
        self._leave(None)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave(error)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Round:
        """The next round, as soon as this site is asked to train. Raises what ended the agent."""
        if self._is_closed:
            raise StopIteration
        unfinished, self._round = self._round, None
        if unfinished is not None and not unfinished._is_done and unfinished.is_wanted:
            self._connection.answer(unfinished._order, Failed("not_submitted", "the loop came round without it"))
            self._leave(None)
            raise InvalidRequest(
                f"round {unfinished.number}: the loop came round without round.submit(...), so the task was given "
                "back; submit every round, or leave the loop"
            )
        while True:
            order = self._connection.next()
            match order.request:
                case Train():
                    return self._begin(order, order.request)
                case Evaluate():
                    self._evaluated(order, order.request)
                case Load():
                    self._load(order, order.request)
                case End():
                    self._end(order.request)
                    raise StopIteration

    @property
    def _live(self) -> LiveAdapter:
        if self._adapter is None:
            raise InvalidRequest("this site has not joined; use what raflora.join gives back")
        return self._adapter

    def _prepare(self) -> None:
        """Waits for the coordinator's first word, and puts LoRA on the model."""
        order = self._connection.next()
        if isinstance(order.request, End):
            raise error_of(order.request)
        if not isinstance(order.request, Load):
            raise InvalidRequest(f"the agent began with {type(order.request).__name__}; Load was expected")
        self._load(order, order.request)

    def _load(self, order: Order, request: Load) -> None:
        if self._loaded is None or self._order != request.order:
            try:
                self._loaded, self._order = self._adapted(request), request.order
            except RafloraError as error:
                self._connection.answer(order, Failed(error.reason, str(error)))
                raise
        self.federation = request.federation
        self._connection.answer(order, self._loaded)

    def _adapted(self, request: Load) -> Loaded:
        if self._adapter is not None:
            raise InvalidRequest("the federation trains other layers now; start this script again")
        config = WorkerConfig.model_validate_json(request.config_json)
        if config.policy.privacy is not None:
            self._check_privacy()
        source = config.model.path or name_of_base(self._given)
        digest, folder = digest_of_base(self._given, config.model.path)
        self._adapter = adapter = adapt(self._given, request.order)
        if folder is not None:
            tell_if_changed(adapter, folder)
        return Loaded(
            base_model_digest=digest,
            modules=tuple((m.name, m.out_features, m.in_features) for m in adapter.spec.modules),
            tensors=tuple((t.name, t.shape) for t in adapter.spec.tensors),
            num_examples=self.num_examples,
            device=str(adapter.device),
            memory_bytes=_memory_bytes(adapter.device),
            num_test_examples=self._num_test_examples,
            base_model=source,
        )

    def _put(self, request: Train | Evaluate) -> None:
        """Makes the adapter in the model the one in the request's file."""
        adapter = self._live
        adapter.device = device_of(adapter.live)
        own, remainder = read_slice(request, adapter.spec), read_remainder(request, adapter.spec)
        trains_core = isinstance(request, Train) and bool(request.core_beside) and request.privacy is None
        write_adapter(adapter, own, scaling=request.scaling, remainder=remainder, core_beside=trains_core)

    def _begin(self, order: Order, request: Train) -> Round:
        self._put(request)
        set_dropout(self._live, request.plan.lora_dropout)
        let_learn(self._live, freezes_lora_A=request.plan.freezes_lora_A)
        self._live.live.train()
        self._round = Round(self, order, request, read_adapter(self._live))
        return self._round

    def _send(self, round: Round, num_examples: int, metrics: Metrics) -> bool:
        request = round._request
        try:
            adapter = read_update(self._live, core_beside=request.core_beside)
            content = codec.encode(adapter, codec.WireDtype(request.wire_dtype))
        except RafloraError as error:
            self._connection.answer(round._order, Failed("diverged", str(error)))
            warnings.warn(f"round {round.number} was given back: {error}; lower the learning rate", stacklevel=3)
            return False
        if self._connection.is_first and not round._order.is_over:
            tell_if_nothing(round._given, adapter, round.plan, round_number=round.number, advice=_WHAT_TO_CHECK)
            Path(request.update_path).write_bytes(content)
        seconds = time.monotonic() - round._began
        trained = Trained(num_examples, seconds, metrics, is_private=round.privacy is not None)
        if self._connection.answer(round._order, trained):
            return True
        warnings.warn(
            f"round {round.number} is no longer wanted (it was closed, or took too long) and is not sent", stacklevel=3
        )
        return False

    def _evaluated(self, order: Order, request: Evaluate) -> None:
        if self._evaluate is None:
            self._connection.answer(order, Failed("no_test_data", "this site's own code evaluates nothing"))
            return
        self._put(request)
        was_training = self._live.live.training
        self._live.live.eval()
        answer: Evaluated | Failed
        try:
            with torch.no_grad():
                metrics, outcomes = outcomes_in(self._evaluate(), self._num_test_examples, is_asked=request.by_record)
                answer = Evaluated(self._num_test_examples, metrics, outcomes)
        except NotFinite as error:
            warnings.warn(f"the evaluation of round {request.round} is not sent: {error}", stacklevel=4)
            answer = Failed("diverged", str(error))
        finally:
            self._live.live.train(was_training)
        self._connection.answer(order, answer)

    def _end(self, ending: End) -> None:
        """The result is in the model, or the agent's error is raised."""
        if ending.result is not None:
            self._put(ending.result)
            self._live.live.eval()
        self._leave(None)
        if ending.reason:
            raise error_of(ending)

    def _leave(self, error: BaseException | None) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        unfinished = self._round
        if unfinished is not None and not unfinished._is_done:
            what = "the loop ended without round.submit(...)" if error is None else f"{type(error).__name__}: {error}"
            self._connection.answer(unfinished._order, Failed("script_failed", what))
        # After an error it may be started again, and then goes on where it was.
        self._connection.close(for_good=error is None or isinstance(error, KeyboardInterrupt))


def _refuse_privacy() -> None:
    raise NotPrivate(
        "policy.privacy: in a training loop of your own nobody here can cut a record's gradient and add noise to its "
        "steps; give a Trainer to raflora.federate, which trains it privately, or leave policy.privacy out"
    )


def _memory_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        return int(torch.cuda.get_device_properties(device).total_memory)
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
