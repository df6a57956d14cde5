"""The names, paths and ports that the image, the generated files and their check share."""

USER_ID = 10001  # the ID of the image's user and group
COORDINATOR_PORT = 7000
GRPC_PORT = 8001
HTTP_PORT = 8080
MIRROR_PORT = 8081
DASHBOARD_PORT = 8900

CODE = "/app"
DATA = "/data"
JOB = "/job"
KEYS = "/keys"
MODELS = "/models"
PROJECT_COPY = "/project"  # where an init container fills the writable copy of CODE
RUNS = "/runs"
JOB_FILE = f"{JOB}/job.yaml"
TOKEN = f"{KEYS}/token"
MIRROR_TOKEN = "mirror-token"  # Clients must not be able to download the weights.

GPU = "nvidia.com/gpu"
INSTANCE = "app.kubernetes.io/instance"
COMPONENT = "app.kubernetes.io/component"
PART_OF = "app.kubernetes.io/part-of"
EXISTING = "coterie/existing"  # lists the objects, as KIND/NAME, that must already exist

CONTAINERS = ("coordinator", "agent", "guest", "server", "mirror", "dashboard")  # run Coterie
RAY_APPLICATION = "coterie.engines.ray.serve_app:build"
RAY_DEPLOYMENT = "model"
