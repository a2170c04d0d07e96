"""`raflora.join`: federated training with a custom training loop."""

import logging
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
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.partial_training import CHECKPOINT_SECONDS
from raflora.common.tasks import CUSTOM
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.custom.adapting import adapt, device_of, digest_of_base, name_of_base, warn_if_modified
from raflora.worker.trainer.custom.connection import PendingRequest, error_of
from raflora.worker.trainer.custom.distributed import open_channel
from raflora.worker.trainer.custom.metrics import EvaluationResult, Metrics, outcomes_in, validate_metrics
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer.hub_code import disable_model_hub_kernels
from raflora.worker.trainer.measuring.unchanged_update import warn_if_unchanged
from raflora.worker.trainer.model.adapter import (
    LiveAdapter,
    freeze_token_layers,
    make_trainable,
    read_adapter,
    read_update,
    set_dropout,
    write_adapter,
)
from raflora.worker.trainer.model.task_files import read_drift, read_remainder, read_slice
from raflora.worker.trainer.progress import memory_bytes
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

_WHAT_TO_CHECK = "create the optimizer after joining, from the joined model's parameters that require gradients"

log = logging.getLogger(__name__)


def join(
    settings: str | PathLike[str],
    model: Any,
    *,
    num_examples: int,
    evaluate: Callable[[], EvaluationResult] | None = None,
    num_test_examples: int = 0,
) -> Site:
    """Join a federation with a custom training loop.

    The call waits for the coordinator and adds the federation's LoRA layers to `model`, so create the optimizer
    afterward. Iterate over the returned `Site` to receive the rounds. The federation's `model.task` must be
    `"custom"`.

    Args:
        settings: Path to the site's settings file. It has the same format as for `raflora worker`, but needs no
            `[model]` or `[data]` section.
        model: A torch, transformers or PEFT model, which is modified in place. A PEFT model must already have LoRA on
            the federation's target modules; its adapter weights are replaced.
        num_examples: The number of training examples. It sets the site's weight in the aggregation, and the maximum
            that `Round.submit` accepts.
        evaluate: A function without arguments that evaluates the model and returns a dict of metrics, with the same
            rules as in `Round.submit`. If given, the site evaluates every published adapter. The dict may also
            contain `"outcomes"`, one score from 0 to 1 per record, which is used for personalization and never
            leaves the site.
        num_test_examples: The number of examples that `evaluate` uses. Required if, and only if, `evaluate` is given.

    Returns:
        The site. Use it as a context manager, or call `Site.close` when you are done.

    Raises:
        InvalidRequest: If `num_examples` is less than 1, if only one of `evaluate` and `num_test_examples` is given,
            or if the script runs in several processes and their process group is not initialized yet.
        ConfigError: If the settings file is missing or invalid.
        RafloraError: If the model cannot take the federation's adapter (`reason` is `"model_error"`), if the settings
            contain `policy.privacy`, which requires `raflora.federate` (`"not_private"`), or on any other error that
            would stop `raflora worker`.

    Examples:
        `train` is your function that trains `model` for one round and returns the loss. The federation has two rounds:

        >>> with raflora.join("worker.toml", model, num_examples=len(dataset)) as site:
        ...     for round in site:
        ...         loss = train(model, round.plan)
        ...         round.submit(metrics={"train_loss": loss})
        True
        True
    """
    return Site(
        settings,
        model,
        _refuse_privacy,
        num_examples=num_examples,
        evaluate=evaluate,
        num_test_examples=num_test_examples,
    )


class Round:
    """One training round of a site, as yielded by iterating over a `Site`.

    When the round is yielded, its adapter is already loaded and the model is in training mode. Train the model, then
    call `submit`.

    Attributes:
        number (int): The round's number in the federation, counted from 1.
        plan (TrainingPlan): The hyperparameters that the federation requests, including `learning_rate`,
            `local_steps` (0 means that `local_epochs` applies), `batch_size`, `weight_decay`, `max_grad_norm`,
            `warmup_steps` and `seed`. Shuffle the data with `seed`, or every round may use the same examples.
        rank (int): The LoRA rank of the adapter in the model.
        examples (tuple[int, ...]): In a simulation, this client's row indices in the experiment's training data.
            Otherwise empty, which means that all of the site's data is used.
        privacy (Privacy | None): The DP-SGD parameters that the site's policy requires and its privacy ledger has
            recorded. Always `None` in a custom training loop.
        is_at_home (bool): Whether this is a personalization round after the federation has finished
            (`home = "afterwards"`). Submit it like any other round; the adapter stays at the site.

    Examples:
        >>> with raflora.join("worker.toml", model, num_examples=len(dataset)) as site:
        ...     for round in site:
        ...         print(f"round {round.number}: rank {round.rank}, {round.plan.local_steps} steps")
        ...         loss = train(model, round.plan)
        ...         sent = round.submit(metrics={"train_loss": loss})
        round 1: rank 4, 3 steps
        round 2: rank 4, 3 steps
    """

    def __init__(self, site: Site, order: PendingRequest, request: Train) -> None:
        self.number = request.round
        self.plan: TrainingPlan = request.plan
        self.rank = request.lora_rank
        self.examples = request.examples
        self.privacy = request.privacy
        self.is_at_home = request.keeps_steps
        self._site = site
        self._order = order
        self._request = request
        self._given = read_adapter(site._live)  # the adapter at the start of the round
        self._began = time.monotonic()
        self._is_done = False
        self._partial_steps: tuple[int, int] | None = None  # taken and planned, if `federate` ran out of time

    @property
    def is_wanted(self) -> bool:
        """Whether the federation still waits for this round. If not, as after a missed deadline, training may stop.

        Always `True` if the script runs in several processes, because they must all finish the round together.
        """
        return self._site._connection.is_wanted(self._order)

    def progress(self, step: int, total_steps: int, train_loss: float = 0.0) -> None:
        """Report training progress to the federation's operator. Calling this method is optional.

        Args:
            step: The number of steps completed in this round.
            total_steps: The total number of steps in this round.
            train_loss: The current training loss. NaN and infinity are reported as 0.

        Examples:
            `train_step` is your function that runs one optimizer step and returns the loss:

            >>> with raflora.join("worker.toml", model, num_examples=len(dataset)) as site:
            ...     for round in site:
            ...         for step in range(1, round.plan.local_steps + 1):
            ...             loss = train_step(model, round.plan)
            ...             round.progress(step, round.plan.local_steps, loss)
            ...         sent = round.submit()
        """
        self._warn_if_long()
        loss = train_loss if isfinite(train_loss) else 0.0
        self._site._connection.tell(self._order, ProgressMade("training", step, total_steps, loss))

    def submit(self, *, num_examples: int | None = None, metrics: Metrics | None = None) -> bool:
        """Send the model's current adapter as this round's update. Call this method once per round.

        Args:
            num_examples: The weight of this update, from 1 to the `num_examples` passed to `raflora.join`, which is
                also the default.
            metrics: Training metrics to report. A name starts with a lower-case letter and consists of at most 63
                lower-case letters, digits and underscores. Fractions such as `accuracy` and `f1` must be from 0 to 1.

        Returns:
            `True` if the update was accepted for upload. `False`, with a warning, if the round is no longer wanted
            or the adapter contains NaN or infinity; the loop can continue with the next round.

        Raises:
            InvalidRequest: If the round was already submitted, the loop has moved on to another round,
                `num_examples` is out of range, or a metric has an invalid name or value.
            NotFinite: If a metric is NaN or infinite.

        Examples:
            >>> with raflora.join("worker.toml", model, num_examples=len(dataset)) as site:
            ...     for round in site:
            ...         loss = train(model, round.plan)
            ...         if round.submit(metrics={"train_loss": loss}):
            ...             print(f"submitted round {round.number}")
            submitted round 1
            submitted round 2
        """
        if self._is_done:
            raise InvalidRequest(f"round {self.number}: already submitted; get the next round with `for round in site`")
        if self._site._round is not self:
            raise InvalidRequest(f"round {self.number}: is over; submit it in its own iteration of `for round in site`")
        declared = self._site.num_examples
        examples = declared if num_examples is None else num_examples
        if not 1 <= examples <= declared:
            raise InvalidRequest(
                f"round {self.number}: num_examples {examples}; 1 to {declared}, the value passed to join, is expected"
            )
        valid_metrics = validate_metrics(metrics or {})
        self._is_done = True
        self._warn_if_long()
        return self._site._send(self, examples, valid_metrics)

    def _warn_if_long(self) -> None:
        """Warn once if a kill would lose more work than the time between two checkpoints."""
        site = self._site
        seconds = time.monotonic() - self._began
        if site._why_no_checkpoints and self._request.checkpoint_dir and seconds >= site._checkpoint_seconds:
            log.warning(
                "round %d has run for %.0f s without a checkpoint, because %s. If the script is killed, the round "
                "starts again; the operator can shorten the rounds with training.local_steps",
                self.number,
                seconds,
                site._why_no_checkpoints,
            )
            site._why_no_checkpoints = ""

    def _restore(self) -> None:
        """Reset the model's adapter to its state at the start of this round."""
        self._site._load_adapter(self._request)


class Site:
    """A site's membership in a federation, as returned by `raflora.join`.

    A site is a context manager and an iterator of `Round` objects. Each iteration blocks until the site is selected
    for training, and runs any evaluations in the meantime. Iteration stops when the federation has finished; the
    model then holds the final adapter and is in evaluation mode.

    Attributes:
        federation (str): The federation's name.
        num_examples (int): The number of training examples passed to `raflora.join`, which is the maximum that
            `Round.submit` accepts.

    Raises:
        InvalidRequest: During iteration, if the previous round is still wanted but was not submitted, or if
            `evaluate` returns an invalid metric.
        BaseModelMismatch: During iteration, if the base model differs from the federation's.
        RafloraError: During iteration, on any other error that would stop `raflora worker`.

    Examples:
        Train until the federation has finished, then save the adapter:

        >>> with raflora.join("worker.toml", model, num_examples=len(dataset)) as site:
        ...     for round in site:
        ...         loss = train(model, round.plan)
        ...         sent = round.submit(metrics={"train_loss": loss})
        >>> site.model.save_pretrained("adapter")
    """

    def __init__(
        self,
        settings: str | PathLike[str],
        model: Any,
        check_privacy: Callable[[], None],
        *,
        evaluate: Callable[[], EvaluationResult] | None,
        num_examples: int,
        num_test_examples: int,
    ) -> None:
        # This joins. `check_privacy` raises NotPrivate unless the caller can implement `Round.privacy`.
        if num_examples < 1:
            raise InvalidRequest(f"join: num_examples {num_examples}; at least 1 is expected")
        if (evaluate is None) != (num_test_examples < 1):
            raise InvalidRequest("join: evaluate and num_test_examples require each other; pass both or neither")
        disable_model_hub_kernels(model)
        self.num_examples = num_examples
        self.federation = ""
        self._connection = open_channel(str(Path(settings)))
        self._given = model
        self._evaluate = evaluate
        self._num_test_examples = num_test_examples
        self._check_privacy = check_privacy
        self._adapter: LiveAdapter | None = None
        self._order: ModelOrder | None = None
        self._loaded: Loaded | None = None
        self._round: Round | None = None
        self._is_closed = False
        self._checkpoint_seconds = CHECKPOINT_SECONDS
        self._why_no_checkpoints = "only raflora.federate can resume a training loop"  # empty: no warning is due
        try:
            self._prepare()
        except BaseException as error:
            self._leave(error)
            raise

    @property
    def model(self) -> Any:
        """The `PeftModel` with the federation's LoRA layers. `site.model.save_pretrained(folder)` saves the adapter."""
        return self._live.live

    def close(self) -> None:
        """Leave the federation. A round that was not submitted is returned to the coordinator.

        A `with` block closes the site automatically. Closing a closed site has no effect.

        Examples:
            Leave after the first round:

            >>> site = raflora.join("worker.toml", model, num_examples=len(dataset))
            >>> round = next(site)
            >>> loss = train(model, round.plan)
            >>> round.submit(metrics={"train_loss": loss})
            True
            >>> site.close()
        """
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
        """Wait for the next round that this site trains. If the agent failed, raise its error."""
        if self._is_closed:
            raise StopIteration
        unfinished = self._round
        self._round = None
        if unfinished is not None and not unfinished._is_done and unfinished.is_wanted:
            self._connection.answer(unfinished._order, Failed("not_submitted", "the loop continued without submitting"))
            self._leave(None)
            raise InvalidRequest(
                f"round {unfinished.number}: the loop continued without round.submit(...), so the task was returned; "
                "submit every round, or break out of the loop"
            )
        while True:
            order = self._connection.next()
            match order.request:
                case Train():
                    return self._begin(order, order.request)
                case Evaluate():
                    self._run_evaluation(order, order.request)
                case Load():
                    self._load(order, order.request)
                case End():
                    self._end(order.request)
                    raise StopIteration

    @property
    def _live(self) -> LiveAdapter:
        if self._adapter is None:
            raise InvalidRequest("this site has not joined; use the Site that raflora.join returns")
        return self._adapter

    def _prepare(self) -> None:
        """Wait for the agent's first request, a Load, and add LoRA to the model."""
        order = self._connection.next()
        if isinstance(order.request, End):
            raise error_of(order.request)
        if not isinstance(order.request, Load):
            raise InvalidRequest(f"the agent began with {type(order.request).__name__}; Load was expected")
        self._load(order, order.request)

    def _load(self, order: PendingRequest, request: Load) -> None:
        if self._loaded is None or self._order != request.order:
            try:
                self._loaded = self._add_lora(request)
                self._order = request.order
            except RafloraError as error:
                self._connection.answer(order, Failed(error.reason, str(error)))
                raise
        self.federation = request.federation
        self._connection.answer(order, self._loaded)

    def _add_lora(self, request: Load) -> Loaded:
        if self._adapter is not None:
            raise InvalidRequest("the federation now trains different layers; restart this script")
        config = WorkerConfig.model_validate_json(request.config_json)
        self._checkpoint_seconds = config.checkpoint_seconds
        if config.policy.privacy is not None:
            self._check_privacy()
        source = config.model.path or name_of_base(self._given)
        digest, folder = digest_of_base(self._given, config.model.path)
        self._adapter = adapter = adapt(self._given, request.order)
        if folder is not None:
            warn_if_modified(adapter, folder)
        if request.uses_replay:
            log.warning("training.replay does not apply to a custom script, so a chat model may forget more")
        lists_token_layers = request.lists_token_layers and request.order.task != CUSTOM
        return Loaded(
            base_model_digest=digest,
            modules=tuple((m.name, m.out_features, m.in_features) for m in adapter.spec.modules),
            tensors=tuple((t.name, t.shape) for t in adapter.spec.tensors),
            num_examples=self.num_examples,
            device=str(adapter.device),
            memory_bytes=memory_bytes(adapter.device),
            num_test_examples=self._num_test_examples,
            base_model=source,
            token_layers=tuple(sorted(adapter.token_layers)) if lists_token_layers else None,
        )

    def _load_adapter(self, request: Train | Evaluate) -> None:
        """Load the adapter from the request's file into the model."""
        adapter = self._live
        adapter.device = device_of(adapter.live)
        own = read_slice(request, adapter.spec)
        remainder = read_remainder(request, adapter.spec)
        trains_core = isinstance(request, Train) and bool(request.extra_core_rank) and request.privacy is None
        drift = read_drift(request, adapter.spec)
        write_adapter(
            adapter, own, scaling=request.scaling, remainder=remainder, has_extra_core=trains_core, drift=drift
        )

    def _begin(self, order: PendingRequest, request: Train) -> Round:
        self._load_adapter(request)
        set_dropout(self._live, request.plan.lora_dropout)
        make_trainable(self._live, freezes_lora_A=request.plan.freezes_lora_A, freezes_head=request.plan.freezes_head)
        if request.plan.freezes_token_layers:
            freeze_token_layers(self._live)
        self._live.live.train()
        self._round = Round(self, order, request)
        return self._round

    def _send(self, round: Round, num_examples: int, metrics: Metrics) -> bool:
        request = round._request
        try:
            adapter = read_update(self._live, extra_core_rank=request.extra_core_rank)
            content = codec.encode(adapter, codec.WireDtype(request.wire_dtype))
        except RafloraError as error:
            self._connection.answer(round._order, Failed("diverged", str(error)))
            warnings.warn(f"round {round.number} was not submitted: {error}; lower the learning rate", stacklevel=3)
            return False
        if self._connection.is_first and not round._order.is_over:
            warn_if_unchanged(round._given, adapter, round.plan, round_number=round.number, advice=_WHAT_TO_CHECK)
            Path(request.update_path).write_bytes(content)
        seconds = time.monotonic() - round._began
        trained = Trained(num_examples, seconds, metrics, round.privacy is not None, *(round._partial_steps or ()))
        if self._connection.answer(round._order, trained):
            return True
        warnings.warn(
            f"round {round.number} is no longer wanted (it was closed, or took too long) and is not sent", stacklevel=3
        )
        return False

    def _run_evaluation(self, order: PendingRequest, request: Evaluate) -> None:
        if self._evaluate is None:
            self._connection.answer(order, Failed("no_test_data", "this site's training script has no evaluation"))
            return
        self._load_adapter(request)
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
        """Load the final adapter into the model and leave the federation. If the agent failed, raise its error."""
        if ending.result is not None:
            self._load_adapter(ending.result)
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
        # After an error the script may be restarted, and then resumes where it stopped.
        self._connection.close(for_good=error is None or isinstance(error, KeyboardInterrupt))


def _refuse_privacy() -> None:
    raise NotPrivate(
        "policy.privacy: per-record clipping and noise cannot be applied to a custom training loop; pass a Trainer to "
        "raflora.federate, which trains with DP-SGD, or remove policy.privacy"
    )
