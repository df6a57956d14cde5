"""Scripts receive each other's values, and never wait for a value that may not come."""

from coterie.cluster.transport.control.messages import Block, SharedValue
from tests.support.coordinator_harness import SCRIPT_JOB


def test_values_are_collected_from_the_members_that_can_send_them(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(Block)
    version = h.run.membership.group.version

    def send(name, key, value, num_epochs=1):
        h.send(name, SharedValue(key=key, value=value, collected_in=(version, num_epochs)))
        return [each.value for each in h.messages_of(SharedValue, to="b") if each.key == key]

    assert send("b", "both", "2") == []
    assert send("a", "both", "1") == ["[1,2]"]
    assert send("b", "passed", "3", num_epochs=0) == ["[3]"]
    assert send("b", "lost", "4") == []
    h.kill("a")
    assert send("b", "lost", "4") == ["[4]"]
