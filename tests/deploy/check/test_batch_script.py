import pytest

from tests.support.deployments import ROOT, run_deploy

NODE = """NodeName={} Arch=x86_64 CoresPerSocket=4
   CPUAlloc=0 CPUTot=8 CPULoad=0.01
   Gres={}
   RealMemory=16000 AllocMem=0
   Partitions={}

"""
NODES = [("a", "gpu:t4:2(S:0)", "all,gpu"), ("b", "gpu:2", "all,gpu"), ("c", "(null)", "all")]


@pytest.mark.parametrize(
    ("options", "directive", "said"),
    [
        ("--nodes=2 --gpus=2", "", ""),
        ("--nodes=3 --set=ranks=1", "", "2 of 3 agents unused"),
        ("--nodes=3", "-N 2", "never starts"),
        ("--nodes=2", "--gres=gpu:2", "with --gpus 2"),
        ("--nodes=3 --gpus=1", "", "the cluster has 2"),
        ("--nodes=3 --sbatch=partition=gpu", "", "the partition gpu has 2"),
        ("--nodes=2 --gpus=2 --cpus=5", "", "the cluster has 0"),
        ("--nodes=2", "--mem=16G", "the cluster has 0"),
    ],
)
def test_an_allocation_must_be_used_and_fit(tmp_path, options, directive, said):
    source = ROOT / "examples/04_own_loop.py"
    run_deploy("slurm", source, "--out", tmp_path, "--memory=1Gi", *options.split())
    script = tmp_path / "train.sbatch"
    script.write_text(script.read_text().replace("\n\n", f"\n#SBATCH {directive}\n\n", 1))
    (nodes := tmp_path / "nodes.txt").write_text("".join(NODE.format(*each) for each in NODES))
    done = run_deploy("check", tmp_path, "--nodes", nodes)
    assert said in done.output
    assert done.exit_code == bool(said)
    assert "scontrol show nodes" in run_deploy("check", tmp_path, "--nodes", script).output
