"""Every part of the state says what a move does with it, in core/transfer/declared.py."""

import msgspec

from tests.support import transfers
from tocsin_node.core.snapshot.loading import LOADERS
from tocsin_node.core.store.state import State
from tocsin_node.core.transfer.declared import DERIVED, FIELDS, MOVED, SECTIONS
from tocsin_node.core.transfer.installing import INSTALLERS


def public_fields(part):
    slots = [name for kind in type(part).__mro__ for name in getattr(kind, "__slots__", ())]
    return [name for name in (*slots, *getattr(part, "__dict__", ())) if name[0] != "_"]


def fields_to_declare(state):
    for name in public_fields(state):
        part = getattr(state, name)
        is_ours = type(part).__module__.startswith("tocsin_node")
        own = public_fields(part) if is_ours and not isinstance(part, msgspec.Struct) else []
        if FIELDS.get(name) is DERIVED:
            own = []
        if not own or isinstance(part, dict):
            yield name
        yield from (f"{name}.{field}" for field in own)


def moved(declarations):
    return {name for name, kind in declarations.items() if kind is MOVED}


def test_every_snapshot_section_is_declared():
    assert set(LOADERS) == set(SECTIONS)


def test_every_field_of_the_state_and_its_parts_is_declared():
    assert set(fields_to_declare(State())) == set(FIELDS)


def test_a_new_field_of_a_part_is_noticed():
    state = State()
    state.access.secrets = {}
    assert set(fields_to_declare(state)) - set(FIELDS) == {"access.secrets"}


def test_exactly_the_moved_sections_are_installed_and_compared():
    assert moved(SECTIONS) == INSTALLERS.keys() & SECTIONS.keys()
    shared = {"templates", "zones", "zone_rules"}  # these belong to no single namespace
    assert moved(SECTIONS) - shared == set(transfers.view(State(), "default"))
