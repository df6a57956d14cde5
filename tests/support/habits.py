"""Small programs that treat files as training scripts and shell pipelines do.

They were written from the manual alone, so do not adapt one to the implementation. Each gets two
variables. `TAG` is the setting that distinguishes two jobs of one project, and `STUDY` names what
the program keeps in the home folder or the temporary folder. Its output is deterministic.
"""

from dataclasses import dataclass, field
from textwrap import dedent

PYTHON_HEADER = """\
import os
from pathlib import Path
TAG = os.environ["TAG"]
STUDY = os.environ["STUDY"]
"""


@dataclass(frozen=True)
class Habit:
    """A shell script, and the files that its project has before it runs."""

    script: str
    files: dict[str, str] = field(default_factory=dict)


def shell(script, files=None):
    return Habit(dedent(script), files or {})


def python(source, files=None):
    return Habit("python train.py\n", {"train.py": PYTHON_HEADER + dedent(source), **(files or {})})


HABITS = {
    "numbered_folder": python(
        """
        root = Path("lightning_logs")
        (folder := root / f"version_{len([*root.iterdir()])}").mkdir()
        (folder / "hparams.yaml").write_text(f"tag: {TAG}")
        (folder / "checkpoints").mkdir()
        (folder / f"checkpoints/{TAG}.ckpt").write_text(TAG)
        """,
        {"lightning_logs/version_0/hparams.yaml": "tag: earlier"},
    ),
    "first_free_name": shell(
        """
        mkdir -p runs/detect
        n=1
        until mkdir runs/detect/exp$n 2>/dev/null; do n=$((n + 1)); done
        echo $TAG > runs/detect/exp$n/opt.txt
        echo $TAG > runs/detect/exp$n/events.$TAG
        """
    ),
    "folder_per_setting": python(
        """
        (folder := Path("outputs", TAG, ".hydra")).mkdir(parents=True)
        (folder / "config.yaml").write_text(f"tag: {TAG}")
        os.chdir(folder.parent)
        Path("model.pt").write_text(TAG)
        """
    ),
    "home_cache": python(
        """
        (cache := Path.home() / ".cache" / STUDY).mkdir(parents=True, exist_ok=True)
        (cache / f"tokens-{TAG}.bin").write_text(TAG)
        Path(f"score-{TAG}.txt").write_text("0.9")
        """
    ),
    "results_in_home": shell(
        """
        mkdir -p ~/$STUDY/trial-$TAG
        echo $TAG > ~/$STUDY/trial-$TAG/result.json
        """
    ),
    "results_in_tmp": python(
        """
        import tempfile
        (folder := Path(tempfile.gettempdir(), STUDY)).mkdir(exist_ok=True)
        (folder / f"{TAG}.ckpt").write_text(TAG)
        """
    ),
    "scratch_in_tmp": shell(
        """
        scratch=$(mktemp -d "$TMPDIR/$STUDY.XXXXXX")
        trap 'rm -r "$scratch"' EXIT
        sort corpus.txt > "$scratch/sorted"
        uniq -c "$scratch/sorted" > "$scratch/counts"
        mv "$scratch/counts" vocabulary-$TAG.txt
        """,
        {"corpus.txt": "b\na\nb\n"},
    ),
    "nohup": shell(
        """
        for seed in 1 2; do
            nohup sh -c "sleep 5; echo $seed > model-$TAG-$seed.pt" > $TAG-$seed.out 2>&1 &
        done
        """
    ),
    "daemon": python(
        """
        import time
        if os.fork():
            os._exit(0)
        os.setsid()
        if os.fork():
            os._exit(0)
        for stream in range(3):
            os.dup2(os.open(os.devnull, os.O_RDWR), stream)
        time.sleep(5)
        Path(f"uploaded-{TAG}.txt").write_text(TAG)
        """
    ),
    "latest_link": shell(
        """
        mkdir -p wandb/run-$TAG
        echo $TAG > wandb/run-$TAG/summary.txt
        ln -sfn run-$TAG wandb/latest-run
        """,
        {"wandb/run-earlier/summary.txt": "earlier"},
    ),
    "absolute_links": shell(
        """
        mkdir subset-$TAG
        ln -s "$PWD/clips/a.wav" subset-$TAG/a.wav
        echo $TAG > subset-$TAG/epoch-3.pt
        ln -s "$PWD/subset-$TAG/epoch-3.pt" subset-$TAG/best.pt
        """,
        {"clips/a.wav": "a"},
    ),
    "hard_link": python(
        """
        Path(f"{TAG}-epoch-1.pt").write_text(f"{TAG} 1")
        os.link(f"{TAG}-epoch-1.pt", f"{TAG}-best.pt")
        Path(f"{TAG}-epoch-2.pt").write_text(f"{TAG} 2")
        os.link(f"{TAG}-epoch-2.pt", f"{TAG}-last.pt")
        os.remove(f"{TAG}-epoch-1.pt")
        """
    ),
    "shared_sqlite": python(
        """
        import sqlite3
        database = sqlite3.connect("optuna.db")
        database.execute("PRAGMA journal_mode = WAL")
        with database:
            database.execute("CREATE TABLE IF NOT EXISTS trials (tag)")
            database.execute("INSERT INTO trials VALUES (?)", [TAG])
        database.close()
        """
    ),
    "archives": python(
        """
        import tarfile, zipfile
        with zipfile.ZipFile(f"{TAG}.zip", "w") as archive:
            archive.writestr(zipfile.ZipInfo("policy/weights.bin"), TAG * 1000)
            archive.writestr(zipfile.ZipInfo("policy/custom_layers.py"), "WIDTH = 3")
        with tarfile.open(f"{TAG}.tar", "w") as archive:
            archive.addfile(tarfile.TarInfo("empty.txt"))
        with zipfile.ZipFile(f"{TAG}.zip") as archive:
            archive.extractall(f"unpacked-{TAG}")
        """
    ),
    "checkpoint_by_copy": python(
        """
        import shutil
        for epoch in range(3):
            Path("checkpoint.pth").write_text(f"{TAG} {epoch}")
            if epoch == 1:
                shutil.copy2("checkpoint.pth", "model_best.pth")
        """,
        {"checkpoint.pth": "earlier 9", "model_best.pth": "earlier 7"},
    ),
    "checkpoint_by_rename": python(
        """
        import shutil, time
        for step in (100, 200, 300):
            (staging := Path(f"trainer_output/tmp-checkpoint-{step}")).mkdir(parents=True)
            (staging / "model.safetensors").write_text(f"{TAG} {step}")
            (staging / f"rng-{TAG}.pth").write_text(str(step))
            time.sleep(0.5)
            staging.rename(f"trainer_output/checkpoint-{step}")
            shutil.rmtree(f"trainer_output/checkpoint-{step - 200}", ignore_errors=True)
        """
    ),
    "replaced_folder": shell(
        """
        rm -rf exported
        mkdir exported
        echo $TAG > exported/index.txt
        echo $TAG > exported/shard-$TAG.bin
        """,
        {"exported/index.txt": "earlier", "exported/old/shard-earlier.bin": "earlier"},
    ),
    "permissions": shell(
        """
        mkdir -m 700 private-$TAG
        (umask 077; echo $TAG > private-$TAG/patients.csv)
        echo $TAG > frozen-$TAG.pt
        chmod 444 frozen-$TAG.pt
        (umask 002; echo $TAG > team-$TAG.csv)
        echo $TAG > predictor-$TAG
        chmod 755 predictor-$TAG
        """
    ),
    "chmod_only": shell(
        """
        chmod +x tools/score.sh
        chmod a-w labels.csv
        tools/score.sh > score-$TAG.txt
        """,
        {"tools/score.sh": "#!/bin/sh\nwc -l < labels.csv\n", "labels.csv": "a\nb\n"},
    ),
    "absolute_manifest": python(
        """
        (folder := Path(f"features-{TAG}")).mkdir()
        with open(f"wav-{TAG}.scp", "w") as manifest:
            for number in range(3):
                (path := folder / f"{number}.ark").write_text(f"{TAG} {number}")
                print(number, path.resolve(), file=manifest)
        """
    ),
    "absolute_settings": python(
        """
        import json
        (folder := Path(f"adapter-{TAG}")).mkdir()
        settings = {"base": os.path.abspath("base/weights.bin"), "output": str(folder.absolute())}
        (folder / "adapter_config.json").write_text(json.dumps(settings))
        """,
        {"base/weights.bin": "base"},
    ),
    "appended_logs": shell(
        """
        echo $TAG,0.9 >> scores.csv
        for epoch in 1 2; do echo "$TAG epoch $epoch"; done | tee -a training.log
        """,
        {"scores.csv": "tag,score\nearlier,0.5\n"},
    ),
    "rotated_log": python(
        """
        from logging import makeLogRecord
        from logging.handlers import RotatingFileHandler
        handler = RotatingFileHandler("train.log", maxBytes=40, backupCount=2)
        for step in range(5):
            handler.emit(makeLogRecord({"msg": f"{TAG} step {step}"}))
        """,
        {"train.log": "earlier step 0\n"},
    ),
    "deleted_files": shell(
        """
        cat shards/*.txt > merged-$TAG.txt
        rm -r shards
        find . -name '*.partial' -delete
        """,
        {"shards/0.txt": "0\n", "shards/1.txt": "1\n", "raw/a.partial": "", "raw/b.txt": "b"},
    ),
    "moved_inputs": shell(
        """
        mkdir -p val/cat val/dog val/unlabelled
        mv val/1.jpg val/cat
        mv val/2.jpg val/dog
        : > val/.done
        """,
        {"val/1.jpg": "cat", "val/2.jpg": "dog"},
    ),
    "edited_in_place": shell(
        """
        sed -i.bak "s/^tag: .*/tag: $TAG/" settings.yaml
        cp settings.yaml used-$TAG.yaml
        """,
        {"settings.yaml": "tag: none\nlr: 0.1\n"},
    ),
    "code_backup": shell(
        """
        mkdir -p backup-$TAG/source
        cp network.py backup-$TAG/source
        echo "python network.py --tag $TAG" > backup-$TAG/repeat.sh
        chmod +x backup-$TAG/repeat.sh
        """,
        {"network.py": "WIDTH = 3\n"},
    ),
    "other_languages": python(
        """
        (folder := Path(f"实验结果-{TAG}")).mkdir()
        text = Path("données/été.txt").read_bytes()
        for name in ("модель.pt", "نتائج.csv", "cafe\\u0301.txt", "学習 🙂.log"):
            (folder / name).write_bytes(text + name.encode())
        """,
        {"données/été.txt": "chaud"},
    ),
    "settings_in_names": python(
        """
        (folder := Path(f"lr=0.1, layers=[64, 64] ({TAG})")).mkdir()
        for name in ("epoch=3-loss=0.25.ckpt", "12:30:05.log", "top 5%.csv", "-1.npy", "it's.txt"):
            (folder / name).write_text(TAG + name)
        """
    ),
    "memory_map": python(
        """
        import fcntl, mmap
        with open("embeddings.lock", "w") as lock, open("embeddings.bin", "r+b") as file:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with mmap.mmap(file.fileno(), 0) as rows:
                rows[4096 : 4096 + len(TAG)] = TAG.encode()
        with open(f"replay-{TAG}.bin", "wb") as file:
            file.seek(1 << 20)
            file.write(TAG.encode())
        """,
        {"embeddings.bin": "\0" * 8192},
    ),
}
