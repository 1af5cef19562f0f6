"""A hostile host against a site's real code: it repeats, skips and reorders steps, kills it, and plants a person."""

import itertools
import math
import random
import shutil
import sys
from contextlib import closing

import msgspec
import pytest
import torch
from opacus.accountants import PRVAccountant

from fedgpt2.config.privacy import DELTA, Privacy
from fedgpt2.data.sites.protected_rows import Units
from fedgpt2.errors import Refused
from fedgpt2.miner.site import privacy_account, protected
from fedgpt2.miner.site.privacy_account import Account, statement
from fedgpt2.miner.site.protected import ProtectedRun
from fedgpt2.protocol.sites import Schedule, Terms
from fedgpt2.training.privacy.accounting import cost_of, count_noise, epsilon_of
from fedgpt2.training.privacy.clipping import Clipper, second_factors
from fedgpt2.training.privacy.hyperparameters import shaped_schedule
from fedgpt2.training.privacy.noise import gaussian, mixing, spent_share, standard_deviation
from tests.privacy.site import CONTEXT, adapted, flat, made_up, random_rows

TERMS = Terms(epsilon=8.0, epochs=2.0)
MU = 1.67  # of ε = 8
SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0, 0.8, 1.1, 1.3), tied=(0.0, 0.9, 0.6, 0.7), batch=3.0)
FIRST_EPOCH = cost_of(8.0) * (0.01 + 0.99 * spent_share(SCHEDULE, 1))  # its cost, with the count
ROWS = dict(zip((b"planted", b"other"), random_rows(2, lengths=(8, 12)), strict=True))
UNITS = made_up(ROWS).units.all


class Killed(BaseException):
    pass


class Home:
    """The disk of a site. `start` is a new process, which knows nothing else of the last one."""

    def __init__(self, folder, model, epsilon=8.0):
        self.folder = folder
        self.model = model
        self.epsilon = epsilon
        self.lines = []
        self.account = None
        self._clipper = Clipper("fp32")

    def start(self, run="run", rows=ROWS, terms=TERMS, miner="miner"):
        self.close()
        self.account = Account(self.folder / "state" / "fedgpt2" / "privacy.sqlite", cost_of(self.epsilon), ())
        record = self.account.record(self.folder / miner, run, msgspec.json.encode(terms).hex())
        self.site = ProtectedRun(terms, made_up(rows), CONTEXT, record, self._clipper, self.lines.append)
        return self

    def step(self, number, schedule=SCHEDULE):
        """Return the answer as a vector, in units of a row's gradient."""
        out = self.model.weights.empty_like()
        self.site.step(number, schedule, self.model, out, lambda: None)
        return schedule.batch * flat(out.views[name] for name in second_factors(self.model.shape)).double()

    def change_weights(self):
        self.model.weights.flat.add_(0.01 * torch.randn_like(self.model.weights.flat))

    def gradient(self, unit):
        rows = unit if isinstance(unit, list) else [unit]
        return flat(self._clipper.sum(self.model, [rows], [1.0], lambda: None).tensors.values())

    def remember_sums(self):
        """Compute each sum once, as long as the weights stay. The site only reads it."""
        sums = {}
        compute = self._clipper.sum

        def remembered(model, units, weights, check):
            key = tuple(tuple(map(id, rows)) for rows in units), tuple(weights)
            if key not in sums:
                sums[key] = compute(model, units, weights, check)
            return sums[key]

        self._clipper.sum = remembered

    def spent(self):
        return self.account.spent(UNITS)

    def close(self):
        if self.account:
            self.account.close()


@pytest.fixture
def home(bases, tmp_path):
    with closing(Home(tmp_path, adapted(bases["gpt2"], 0.05))) as home:
        yield home


# --- the accountant and the noise ---


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Optimal order", "ignore:divide by zero")
@pytest.mark.parametrize("epsilon", [1.0, 3.0, 8.0])
def test_a_numerical_accountant_gives_the_same_epsilon(epsilon):
    accountant = PRVAccountant()
    accountant.history = [(math.sqrt(4 / cost_of(epsilon)), 1.0, 4)]
    assert accountant.get_epsilon(DELTA) == pytest.approx(epsilon, abs=0.02)


def test_two_runs_and_four_cost_what_their_composition_does():
    assert [epsilon_of(runs * cost_of(8.0)) for runs in (0, 1, 2, 4)] == pytest.approx([0, 8, 12.25, 19.1], abs=0.05)


def test_the_noise_is_standard_normal_and_differs_with_every_bit_of_key_and_label():
    values = gaussian(bytes(32), "a", 200_000)
    moments = [float((values**power).mean()) for power in (1, 2, 3, 4)]
    assert moments == pytest.approx([0, 1, 0, 3], abs=0.06)
    for other in (gaussian(bytes(31) + b"\1", "a", 200_000), gaussian(bytes(32), "b", 200_000)):
        assert abs(torch.cosine_similarity(values, other, 0)) < 0.01


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("epochs", [1, 3, 4])
def test_the_noise_of_any_schedule_covers_any_gradients_of_a_row_in_its_first_epochs(seed, epochs):
    draw = torch.Generator().manual_seed(seed)
    fresh, tied = 0.1 + 2 * torch.rand(2, 12, generator=draw, dtype=torch.float64)
    schedule = Schedule(steps_per_epoch=3, fresh=tuple(fresh.tolist()), tied=tuple(tied.tolist()), batch=1.0)
    noise = standard_deviation(schedule, cost=2.0) * mixing(fresh, tied)
    costs = []
    for place, signs in itertools.product(range(3), itertools.product((-1.0, 1.0), repeat=epochs)):
        change = torch.zeros(12, dtype=torch.float64)
        change[place : 3 * epochs : 3] = torch.tensor(signs)
        costs.append(float(change @ torch.linalg.solve(noise @ noise.T, change)))
    assert max(costs) == pytest.approx(2.0 * spent_share(schedule, epochs))
    assert spent_share(schedule, 4) == 1


def test_the_shaped_noise_leaves_less_in_the_weights_than_a_constant_tie():
    def gathered(schedule):
        noise = standard_deviation(schedule, 1.0) * mixing(*torch.tensor([schedule.fresh, schedule.tied]).double())
        variances = noise.cumsum(0).square().sum(1)
        return float(variances[-1] + variances.mean())

    constant = [Schedule(steps_per_epoch=4, fresh=(1.0,) * 20, tied=(tie,) * 20, batch=1.0) for tie in (0, 0.6, 0.8)]
    assert gathered(shaped_schedule([1.0] * 20, 0.0, 4, 1.0)) < 0.9 * min(map(gathered, constant))


# --- what the host can tell ---


def evidence(home, run, rows, gradients, draw):
    """Play a run as a host that knows all rows but whether one is there; return its best statistic for that.

    It is standard normal without the row, and has the mean μ with it, if the site adds the noise that it should.
    """
    site = home.start(run, rows).site
    places = {key: site.place(key, SCHEDULE) for key in ROWS}  # nothing may rest on these being secret
    count = site.count().rows
    answers = {}
    for step in range(1, SCHEDULE.steps + 1):
        answers[step] = home.step(step)
        if draw.random() < 0.2:  # a restart, and a second try that would halve the noise
            earlier = draw.randint(1, step)
            answers[earlier] = (answers[earlier] + home.start(run, rows).step(earlier)) / 2
    assert home.site.count().rows == count

    def steps_of(key):
        return (torch.arange(SCHEDULE.steps) % SCHEDULE.steps_per_epoch == places[key]).double()

    rest = torch.stack(list(answers.values())) - steps_of(b"other")[:, None] * gradients[b"other"]
    noise = mixing(*torch.tensor([SCHEDULE.fresh, SCHEDULE.tied]).double())
    untied = torch.linalg.solve(noise, rest)
    expected = torch.linalg.solve(noise, steps_of(b"planted"))[:, None] * gradients[b"planted"]
    return float((untied * expected).sum() / expected.norm() / untied.std()), places[b"planted"]


def estimated_mu(home, trials, planted):
    """Return μ for the step of the epoch that is most exposed, with its standard error."""
    draw = random.Random(0)  # noqa: S311
    both = ROWS | {b"planted": planted}
    gradients = {key: home.gradient(row) for key, row in both.items()}
    found = {(is_there, place): [] for is_there in (False, True) for place in range(SCHEDULE.steps_per_epoch)}
    for trial, is_there in itertools.product(range(trials), (False, True)):
        rows = both if is_there else {b"other": ROWS[b"other"]}
        statistic, place = evidence(home, f"{trial:07}{is_there}", rows, gradients, draw)
        found[is_there, place].append(statistic)
        home.close()
        shutil.rmtree(home.folder / "miner")
        shutil.rmtree(home.folder / "state")
    estimates = []
    for place in range(SCHEDULE.steps_per_epoch):
        without, with_row = (torch.tensor(found[is_there, place]) for is_there in (False, True))
        deviation = torch.cat([without - without.mean(), with_row - with_row.mean()]).std()
        mu = float((with_row.mean() - without.mean()) / deviation)
        samples = len(without) + len(with_row)
        estimates.append((mu, math.sqrt(1 / len(without) + 1 / len(with_row) + mu**2 / (2 * samples))))
    return max(estimates)


@pytest.fixture
def _seeded_keys(monkeypatch):
    monkeypatch.setattr(privacy_account.secrets, "token_bytes", random.Random(0).randbytes)  # noqa: S311


@pytest.mark.usefixtures("_seeded_keys")
@pytest.mark.parametrize(
    ("rows", "trials"),
    [
        pytest.param(1, 300, marks=pytest.mark.slow),
        pytest.param(10, 300, marks=pytest.mark.slow),
        *(pytest.param(rows, 1000, marks=pytest.mark.slow(ci=False)) for rows in (1, 10, 50)),
    ],
)
@pytest.mark.parametrize("share", [1.0, 0.7])
def test_a_planted_person_shows_as_much_as_epsilon_allows_and_more_with_less_noise(
    home, monkeypatch, rows, trials, share
):
    monkeypatch.setattr(protected, "standard_deviation", lambda *given: share * standard_deviation(*given))
    home.remember_sums()
    mu, error = estimated_mu(home, trials, random_rows(rows, seed=1, lengths=(8, 12)))
    print(f"with {rows} rows and {share} times the noise, μ = {mu:.3f} ± {error:.3f} in {2 * trials} runs")  # noqa: T201
    if share == 1:
        assert MU - 3 * error < mu < MU + 2 * error
    else:
        assert mu > MU + 2 * error


@pytest.mark.usefixtures("_seeded_keys")
def test_the_count_has_the_noise_that_its_share_of_the_budget_needs(home):
    def count(run):
        rows = {f"{run} {number}".encode(): ROWS[b"other"] for number in range(50)}
        return home.start(f"{run:08}", rows).site.count().rows

    counts = torch.tensor([*map(count, range(150))]).double()
    assert float(counts.mean()) == pytest.approx(50, abs=1.5)
    assert float(counts.std()) == pytest.approx(count_noise(8.0), rel=0.15)
    assert count_noise(8.0) ** -2 + 0.99 * cost_of(8.0) == pytest.approx(cost_of(8.0))


# --- restarts, and the order of steps ---


def test_a_repeat_gets_the_same_bytes_at_other_weights_and_after_a_restart(home):
    first = [home.start().step(step) for step in (1, 2, 3)]
    home.change_weights()
    assert all(torch.equal(home.start().step(step), first[step - 1]) for step in (2, 1, 3, 3))


def test_a_restart_goes_on_with_the_noise_that_the_last_step_has_begun(home):
    first = home.start().step(1)
    second = home.start().step(2)
    assert torch.cosine_similarity(first, second, 0) == pytest.approx(-0.9 / math.hypot(0.9, 0.8), abs=0.08)


def test_each_run_has_noise_of_its_own(home):
    home.epsilon = math.inf
    assert abs(torch.cosine_similarity(home.start("one").step(1), home.start("another").step(1), 0)) < 0.15


def test_a_skipped_step_is_never_answered_and_leaves_the_next_its_whole_noise(home):
    answer = home.start().step(3)
    expected = standard_deviation(SCHEDULE, 0.99 * cost_of(8.0)) * math.hypot(1.1, 0.6)
    assert float(answer.std()) == pytest.approx(expected, rel=0.08)
    for step in (1, 2, 0, 5):
        with pytest.raises(Refused):
            home.start().step(step)


@pytest.mark.parametrize("change", [{"steps_per_epoch": 4}, {"tied": (0.0,) * 4}, {"batch": 1e9}])
def test_a_begun_run_keeps_its_schedule_and_its_terms(home, change):
    home.start().step(1)
    with pytest.raises(Refused):
        home.step(2, msgspec.structs.replace(SCHEDULE, **change))
    with pytest.raises(Refused):
        home.start(terms=Terms(epsilon=100.0, epochs=2.0))


def test_a_schedule_beyond_the_terms_or_with_noise_that_overflows_costs_nothing(home):
    longer = Schedule(steps_per_epoch=1, fresh=(1.0,) * 3, tied=(0.0,) * 3, batch=1.0)
    exploding = Schedule(steps_per_epoch=200, fresh=(1e-3,) * 400, tied=(1e3,) * 400, batch=1.0)
    for schedule in (longer, exploding):
        with pytest.raises(Refused):
            home.start().step(1, schedule)
    assert not any(home.spent().values())


def killed_at(line, work):
    """Run `work`, and end it before that `line` of the site's own code, counted as they run. Return what it sends."""
    lines = itertools.count()

    def trace(frame, event, _argument):
        if frame.f_code.co_filename not in (privacy_account.__file__, protected.__file__):
            return None
        if event == "line" and next(lines) == line:
            raise Killed
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        return work()
    except Killed:
        return None
    finally:
        sys.settrace(earlier)


@pytest.mark.slow
def test_a_kill_at_any_moment_leaves_each_row_charged_once_and_each_step_one_answer(home, tmp_path):
    def first_steps():
        sent.append(home.start().site.count())
        sent.append(home.step(1))
        sent.append(home.step(2))
        return True

    for line in itertools.count():
        home.close()
        home.folder = tmp_path / str(line)
        sent = []
        is_through = killed_at(line, first_steps)
        if len(sent) > 1:
            assert min(home.start().spent().values()) == pytest.approx(FIRST_EPOCH)
        before, sent = sent, []
        home.change_weights()
        first_steps()
        assert before[:1] == sent[: len(before[:1])]
        assert all(map(torch.equal, before[1:], sent[1:]))
        assert list(home.spent().values()) == pytest.approx([FIRST_EPOCH] * 2)
        if is_through:
            break
    assert line > 100


@pytest.mark.parametrize("lost", ["state", "miner", "an answer"])
def test_a_site_that_has_lost_a_part_of_its_record_answers_no_more(home, lost):
    home.start().step(1)
    home.step(2)
    home.close()
    if lost == "an answer":
        next(home.folder.glob("miner/*/*/*1")).unlink()
    else:
        shutil.rmtree(home.folder / lost)
    for step in (1, 2, 3):
        with pytest.raises(Refused):
            home.start().step(step)


def test_an_answer_that_was_changed_on_the_disk_is_not_sent(home):
    home.start().step(1)
    (file,) = home.folder.glob("miner/*/*/*")
    file.write_bytes(file.read_bytes()[::-1])
    with pytest.raises(Refused):
        home.step(1)


def test_a_copy_of_the_site_in_another_folder_cannot_answer_a_step_again(home, bases):
    with closing(Home(home.folder, adapted(bases["gpt2"], 0.2)).start(miner="copy")) as copy:
        home.start().step(1)
        with pytest.raises(Refused):
            copy.step(1)


# --- the budget ---


def test_rows_that_have_spent_their_budget_have_no_effect_and_fresh_ones_all_of_it(home):
    home.start("one", {b"other": ROWS[b"other"]}).step(4)
    weights = home.start("another").site.record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0)
    assert weights == {b"planted": 1.0, b"other": pytest.approx(0.1, abs=1e-3)}  # what no count has taken
    assert home.start("a third").site.record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0) == {
        b"planted": 0.0,
        b"other": 0.0,
    }


def test_a_restart_with_a_lower_limit_is_refused_and_costs_no_row_its_part(home):
    record = home.start().site.record
    record.pay(b"-", UNITS, ROWS, cost_of(8.0), 0.5)
    record.account.limit = cost_of(3.0)
    with pytest.raises(Refused, match=r"--privacy\.epsilon 8;"):
        record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0)
    record.account.limit = cost_of(8.0)
    assert record.pay(b"-", UNITS, ROWS, cost_of(8.0), 1.0) == dict.fromkeys(ROWS, 1.0)


def test_a_run_that_is_given_up_leaves_what_its_later_epochs_would_take(home):
    home.start().site.count()
    home.step(2)
    assert list(home.spent().values()) == pytest.approx([FIRST_EPOCH] * 2)
    assert 0.6 * cost_of(8.0) > FIRST_EPOCH


def test_rows_leave_a_run_whose_later_epochs_another_has_taken_and_their_owner_is_told(home):
    home.start("one").step(1)
    home.start("another").step(4)
    home.start("one").step(3)
    assert max(home.spent().values()) <= cost_of(8.0) * (1 + 1e-9)
    assert any("no budget left" in line for line in home.lines)


def test_a_run_that_has_not_begun_counts_anew_once_another_has_spent_the_budget(home):
    rows = dict.fromkeys((bytes([number]) for number in range(100)), ROWS[b"other"])
    assert home.start("one", rows).site.count().rows > 60
    home.start("another", rows).step(4)
    assert home.start("one", rows).site.count().rows < 40


def test_whether_rows_are_counted_anew_does_not_show_which_of_them_a_template_has_let_through(home):
    rows = dict.fromkeys((bytes([number]) for number in range(100)), ROWS[b"other"])
    counts = {home.start(rows=rows | dict.fromkeys(list(rows)[:first])).site.count() for first in range(8)}
    assert len(counts) == 1


@pytest.mark.parametrize(("epsilon", "advice"), [(8.0, "--privacy.epsilon 12.3"), (400.0, "next to nothing")])
def test_a_site_whose_rows_have_spent_their_budget_is_told_what_another_run_needs(home, monkeypatch, epsilon, advice):
    monkeypatch.setenv("XDG_STATE_HOME", str(home.folder / "state"))
    home.epsilon = epsilon
    terms = Terms(epsilon=epsilon, epochs=2.0)
    home.start("one", terms=terms).site.count()
    home.step(4)
    assert advice in statement(Units(UNITS), Privacy(str(epsilon)))


@pytest.mark.parametrize("own", [1.0, 8.0, 20.0])
def test_no_sequence_of_runs_takes_a_row_beyond_its_sites_own_epsilon(home, own):
    home.epsilon = own
    draw = random.Random(own)  # noqa: S311
    for run in range(12):
        terms = Terms(epsilon=draw.choice([0.5, 8.0, 400.0]), epochs=2.0)
        home.start(f"{run:08}", terms=terms).site.count()
        if draw.random() < 0.5:
            home.step(draw.choice([1, 4]))
    assert [epsilon_of(cost) for cost in home.spent().values()] == pytest.approx([own] * 2, rel=1e-3)


def test_a_site_with_a_lower_epsilon_than_the_run_shrinks_its_rows_to_fit(home):
    home.epsilon = 50.0
    terms = Terms(epsilon=400.0, epochs=2.0)
    schedule = Schedule(steps_per_epoch=1, fresh=(1.0,), tied=(0.0,), batch=1.0)
    rows = {bytes([number]): ROWS[b"other"] for number in range(30)}
    along = home.start(rows=rows, terms=terms).step(1, schedule) @ home.gradient(ROWS[b"other"])
    assert float(along) / 30 == pytest.approx(math.sqrt(cost_of(50.0) / cost_of(400.0)), rel=0.03)


def test_a_row_that_is_added_after_the_first_step_takes_no_part(home):
    terms = Terms(epsilon=400.0, epochs=2.0)
    home.epsilon = 400.0
    schedule = Schedule(steps_per_epoch=1, fresh=(1.0, 1.0), tied=(0.0, 0.0), batch=1.0)
    home.start(rows={b"other": ROWS[b"other"]}, terms=terms).step(1, schedule)
    rest = home.start(terms=terms).step(2, schedule) - home.gradient(ROWS[b"other"])
    assert abs(rest @ home.gradient(ROWS[b"planted"])) < 0.3
    assert any("take no part" in line for line in home.lines)
