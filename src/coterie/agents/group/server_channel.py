"""The channel between members and the parameter server."""

SERVER_CHANNEL = "server"
ANSWER_TIMEOUT_S = 30.0  # of silence, until the server is asked again; it doubles each time
