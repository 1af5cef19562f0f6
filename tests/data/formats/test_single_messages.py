"""Single messages form the conversations that their ids say, in any order of rows."""

from datetime import datetime, timedelta

import numpy as np
import pytest

from tests.data.formats.test_conversations import as_csv, as_parquet
from tests.data.writers import chats_in, lines, save

ROLES = ("user", "assistant")
FORMS = {"a.csv": as_csv, "a.jsonl": lines, "a.parquet": as_parquet}
CHATS = [[f"{chat}.{turn}" for turn in range(2 + chat % 2 * 2)] for chat in range(8)]


def rows_of(chats, group="conversation_id", **columns):
    """`columns`: functions of a message's number in its conversation."""
    return [
        {group: number, "role": ROLES[turn % 2], "content": text} | {name: of(turn) for name, of in columns.items()}
        for number, chat in enumerate(chats)
        for turn, text in enumerate(chat)
    ]


def read(folder, rows, name="a.jsonl"):
    chats = chats_in(save(folder / name, FORMS[name](rows)), folder)
    return sorted([message.content for message in chat.messages] for chat in chats)


def interleaved(rows):
    return sorted(rows, key=lambda row: row["content"].partition(".")[2])


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.parametrize("group", ["conversation_id", "Conversation ID", "chatId", "thread"])
def test_conversations_may_overlap(tmp_path, name, group):
    assert read(tmp_path, interleaved(rows_of(CHATS, group)), name) == CHATS


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.parametrize(
    "order",
    [
        {"turn": lambda turn: 9 + turn},
        {"Turn ID": lambda turn: turn // 2},
        {"created_at": lambda turn: str(datetime(2024, 1, 1, 23, 59) + timedelta(minutes=turn))},
    ],
    ids=["messages", "exchanges", "times"],
)
def test_a_column_with_their_order_allows_any_order_of_rows(tmp_path, name, order):
    rows = rows_of(CHATS, **order)
    assert read(tmp_path, rows[::-1], name) == CHATS
    np.random.default_rng(1).shuffle(rows)
    assert read(tmp_path, rows, name) == CHATS


@pytest.mark.parametrize(
    "order",
    [{"timestamp": lambda _: "2024-01-01"}, {"time": lambda turn: 9.5 - turn}, {"turn": lambda turn: turn % 2}],
    ids=["equal", "durations", "repeated"],
)
def test_a_column_that_leaves_the_order_open_changes_nothing(tmp_path, order):
    assert read(tmp_path, rows_of(CHATS, **order)) == CHATS


def test_an_id_is_the_same_in_any_type_and_need_not_be_repeated(tmp_path):
    rows = rows_of(CHATS)
    for row in rows:
        turn = int(row["content"][-1])
        row["conversation_id"] = [row["conversation_id"], None, f"{row['conversation_id']} ", ""][turn]
    assert read(tmp_path, rows) == CHATS


def test_an_id_that_comes_back_with_a_system_message_is_another_conversation(tmp_path):
    def part(name):
        said = {"system": "S", "user": name, "assistant": "A"}
        return [{"chat_id": chat, "role": role, "content": text} for chat in (1, 2) for role, text in said.items()]

    assert read(tmp_path, part("a") + part("b")) == [["S", name, "A"] for name in "aabb"]
