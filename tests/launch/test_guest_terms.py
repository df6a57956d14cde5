import socketserver
import threading
from contextlib import closing

from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.federation.connection import FederationConnection
from coterie.federation.terms import AgreedTerms
from coterie.launch.processes.guest import _find_terms
from coterie.launch.processes.join_settings import GuestSettings
from tests.support.federations import SmallFederation


def test_an_edge_agent_starts_behind_a_proxy_that_only_accepts_connections(tmp_path):
    key, terms = CoordinatorKeys.make().join_key, SmallFederation().owner.terms()
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        endpoint = f"127.0.0.1:{proxy.server_address[1]}"
        with closing(FederationConnection(endpoint, key, len)) as connection:
            AgreedTerms(run_id=connection.run_id, name="ann", terms=terms).write(tmp_path)
            found = _find_terms(endpoint, connection, GuestSettings(edge=tmp_path))
        proxy.shutdown()
    assert found.terms.digest == terms.digest
