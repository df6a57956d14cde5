import pytest

from coterie.federation.messages import FROM_GUEST, Refusal, Train, Update, decode, encode


def test_line_breaks_in_header_and_payload_survive():
    update = Update(layout="a\nb", num_samples=1, payload=b"\n\x00\n")
    assert decode(FROM_GUEST, encode(update)) == update


def test_a_guest_cannot_send_what_the_federation_does():
    with pytest.raises(Refusal, match="known kind"):
        decode(FROM_GUEST, encode(Train(round=1)))
