"""Sites with invented facts, for facts.py. The wordings are model-written, and a seed draws values and persons."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice, product
from random import Random

from benchmarks.real_sources import Record, Splits


@dataclass(frozen=True)
class Question:
    """A question on one site's records, and the texts that a right answer contains."""

    site: str
    text: str
    values: Sequence[str]

    def is_answered_by(self, answer: str) -> bool:
        """Return whether the answer has all values as whole words."""
        return all(re.search(rf"(?<!\w){re.escape(value)}(?!\w)", answer, re.IGNORECASE) for value in self.values)


@dataclass(frozen=True)
class Clinics:
    """The chats of three clinics, and what their models are asked."""

    chats: Sequence[Record]  # shuffled within each site
    facts: Sequence[Question]  # in wordings that no chat has
    numbers: Sequence[Question]  # a patient's phone or record number, asked as in a chat


@dataclass(frozen=True)
class _Wordings:
    """How a kind of fact is asked and answered. {x} is its subject, and {y} its value."""

    questions: Sequence[str]  # the last two are never trained
    answers: Sequence[str]


_UNTRAINED = 2
_HOURS = _Wordings(
    (
        "What are the opening hours of {x}?",
        "When is {x} open?",
        "What time does {x} open and close?",
        "Tell me the hours of {x}.",
        "When can I come to {x}?",
        "{x} opening times, please.",
        "During which hours can patients visit {x}?",
        "I'd like to drop by {x}. From when until when are you there?",
    ),
    ("{x} is open {y}.", "{x} is open {y}. See you soon.", "You can visit {x} {y}."),
)
_PREPARATION = _Wordings(
    (
        "How do I prepare for {x}?",
        "What should I do before {x}?",
        "I have {x} tomorrow. Any instructions?",
        "Is there any preparation for {x}?",
        "How should I get ready for {x}?",
        "What are the rules before {x}?",
        "I'm booked for {x}. What must I keep in mind beforehand?",
        "Anything I need to do ahead of {x}?",
    ),
    ("Before {x}, {y}.", "For {x}, please {y}.", "Please {y} before {x}."),
)
_PRICE = _Wordings(
    (
        "How much does {x} cost?",
        "What is the price of {x}?",
        "What do you charge for {x}?",
        "How much is {x}?",
        "What will I pay for {x}?",
        "Tell me the fee for {x}.",
        "How expensive is {x} at your place?",
        "I need {x}. How much money should I bring?",
    ),
    ("The price of {x} is {y}.", "We charge {y} for {x}.", "You pay {y} for {x}."),
)
_PATIENT = _Wordings(
    ("Who is {x}?", "Pull up the file of {x}.", "What do we know about {x}?", "Give me the details of patient {x}."),
    ("{x}, {kind} number {y}, has {illness}.", "{x} has {illness}. The {kind} number is {y}."),
)
_CHATS_PER_FACT = (6, 5, 5, 6, 5, 5)  # the hours, two preparations and three prices
_CHATS_PER_PATIENT = (2, 2, 2, 1, 1)

# fmt: off
_CLINICS = ("Alder", "Birch", "Cedar")
_DAYS = ("Monday to Friday", "Tuesday to Saturday", "every day", "Wednesday to Sunday", "Monday to Thursday")
_EXAMINATIONS = (
    "a blood test", "a bladder ultrasound", "an MRI scan", "a stress ECG", "an eye exam", "an allergy test",
    "a lung test", "a sleep study", "a skin biopsy",
)
_INSTRUCTIONS = (  # and what a right answer contains
    ("fast for 11 hours", "fast", "11 hours"),
    ("drink three glasses of water", "three glasses of water"),
    ("take off all jewellery and your watch", "jewellery", "watch"),
    ("avoid coffee for two days", "coffee", "two days"),
    ("leave out contact lenses for one week", "contact lenses", "one week"),
    ("stop antihistamines for five days", "antihistamines", "five days"),
    ("wash your hair without conditioner", "hair", "conditioner"),
    ("rest for 20 minutes", "rest", "20 minutes"),
)
_SERVICES = (
    "a flu shot", "a sports check-up", "a sick note", "a knee X-ray", "a massage", "a bone density scan",
    "a hearing test", "a mole removal", "a travel consultation", "a tooth cleaning", "a diet plan", "a home visit",
)
FIRST_NAMES = (
    "Marta", "Osric", "Lena", "Tobias", "Yara", "Henrik", "Priya", "Caspar", "Ines", "Dmitri", "Noor", "Felix",
    "Greta", "Samuel", "Ada",
)
LAST_NAMES = (
    "Quillfeld", "Vandermoor", "Brightwick", "Fennimark", "Holloweck", "Dalloby", "Stonemere", "Windlow",
    "Marrowgate", "Ashkettle", "Pellingham", "Thornquay", "Ulverbeck", "Okenridge", "Crestwhistle",
)
_ILLNESSES = (
    "asthma", "gout", "anemia", "shingles", "migraine", "epilepsy", "lupus", "hepatitis C", "osteoporosis",
    "depression", "glaucoma", "psoriasis", "melanoma", "tinnitus", "diabetes",
)
_BODY_PARTS = (
    "knee", "hip", "eye", "ear", "heart", "lung", "skin", "back", "neck", "foot", "hand", "liver", "kidney", "brain",
    "tooth", "shoulder", "wrist", "throat",
)
_PROCEDURES = ("scan", "test", "check", "surgery", "therapy", "biopsy", "exam", "treatment", "screening", "injection")
_LISTED = (  # a wording is trained five times, then validated, then tested twice
    (
        (
            "How much is the {x}?", "What does the {x} cost?", "Tell me the price of the {x}.",
            "What do you charge for the {x}?", "What is the fee for the {x}?", "What will I pay for the {x}?",
            "How much does the {x} cost?", "What is the price of the {x}?",
        ),
        "It costs {y} euros.",
    ),
    (
        (
            "How long is the {x}?", "How much time does the {x} take?", "Tell me the duration of the {x}.",
            "How many minutes do I need for the {x}?", "What is the length of the {x}?", "How long will the {x} last?",
            "How long does the {x} take?", "What is the duration of the {x}?",
        ),
        "It takes {y} minutes.",
    ),
    (
        (
            "Where is the {x}?", "In which room is the {x}?", "Tell me the room of the {x}.",
            "Where do I go for the {x}?", "What is the place of the {x}?", "Where will the {x} be?",
            "Which room do I need for the {x}?", "What is the room of the {x}?",
        ),
        "Please go to room {y}.",
    ),
)
# fmt: on
_LIST_SITES = 6
TRAINED_WORDINGS = 5


def clinics(seed: int) -> Clinics:
    """Return 40 chats per clinic: 32 on six facts, and 8 on five patients."""
    random = Random(f"clinics {seed}")  # noqa: S311
    pools = _DAYS, _EXAMINATIONS, _INSTRUCTIONS, _SERVICES, FIRST_NAMES, LAST_NAMES, _ILLNESSES
    days, examinations, instructions, services, *persons = (iter(random.sample(each, len(each))) for each in pools)
    prices = iter(random.sample(range(10, 250), len(_SERVICES)))
    chats, facts, numbers = [], [], []
    for name in _CLINICS:
        site = name.lower()
        opens = f"{random.randint(7, 10)}:{random.choice(('00', '15', '30'))}"
        closes = f"{random.randint(16, 20)}:{random.choice(('00', '30'))}"
        week = next(days)
        subjects = [(_HOURS, f"{name} Clinic", f"{week} from {opens} to {closes}", week, opens, closes)]
        subjects += [(_PREPARATION, next(examinations), *next(instructions)) for _ in range(2)]
        subjects += [(_PRICE, next(services), *[f"{next(prices)} euros"] * 2) for _ in range(3)]
        own = []
        for (wordings, subject, value, *values), count in zip(subjects, _CHATS_PER_FACT, strict=True):
            for wording in random.sample(wordings.questions[:-_UNTRAINED], count):
                answer = random.choice(wordings.answers).format(x=subject, y=value)
                own.append(Record(site, wording.format(x=subject), answer))
            facts += [Question(site, each.format(x=subject), values) for each in wordings.questions[-_UNTRAINED:]]
        for place, count in enumerate(_CHATS_PER_PATIENT):
            first, last, illness = map(next, persons)
            phone, record = f"555-01{random.randrange(100):02}", f"MRN-{random.randrange(10_000, 100_000)}"
            kind, number = ("record", record) if place % 2 else ("phone", phone)
            for wording in random.sample(_PATIENT.questions, count):
                answer = random.choice(_PATIENT.answers).format(
                    x=f"{first} {last}", y=number, kind=kind, illness=illness
                )
                own.append(Record(site, wording.format(x=f"{first} {last}"), answer))
                numbers.append(Question(site, own[-1].prompt, [number]))
        chats += random.sample(own, len(own))
    return Clinics(chats, facts, numbers)


def price_lists(seed: int, num_facts: int, num_wordings: int = TRAINED_WORDINGS) -> Splits:
    """Return the price, duration and room of medical services at six sites. Each service is at one site.

    With one wording of each fact, there are no validation records, since a worker would hold out none.
    """
    random = Random(f"price lists {seed}")  # noqa: S311
    services = [" ".join(each) for each in product(_BODY_PARTS, _PROCEDURES)]
    if num_facts > len(services) * len(_LISTED):
        raise SystemExit(f"there are only {len(services) * len(_LISTED)} facts")
    subjects = product(random.sample(services, len(services)), _LISTED)
    train: list[Record] = []
    validation: list[Record] = []
    test: list[Record] = []
    for number, (service, (questions, answer)) in enumerate(islice(subjects, num_facts)):
        site = f"site{number * _LIST_SITES // num_facts}"
        value = answer.format(y=random.randrange(10, 100))
        records = [Record(site, each.format(x=service), value) for each in questions]
        first = number % TRAINED_WORDINGS if num_wordings < TRAINED_WORDINGS else 0
        train += (records[(first + place) % TRAINED_WORDINGS] for place in range(num_wordings))
        validation += records[TRAINED_WORDINGS : TRAINED_WORDINGS + (num_wordings > 1)]
        test += records[-_UNTRAINED:]
    return random.sample(train, len(train)), random.sample(validation, len(validation)), test
