"""Credit risk: eight banks train one model without sharing their loans.

python examples/21_applications/credit_risk.py [--small]

The loans are simulated, with eight standardised features. Each bank has 300 to 1,000 loans from its
own clientele. Defaults follow the rule in `loans`, in which risks amplify each other. Models are
evaluated by their area under the ROC curve (AUC) on applicants from the whole market.
"""

import functools
import statistics
import sys

import torch
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.utils.data import TensorDataset

import coterie

NUM_BANKS, NUM_FEATURES = 8, 8


def loans(num: int, seed: int, num_clienteles: int = 1) -> TensorDataset:
    """Simulate the features of loans, and whether each defaulted."""
    generator = torch.Generator().manual_seed(seed)
    clientele = 0.6 * torch.randn(num_clienteles, NUM_FEATURES, generator=generator)
    features = clientele + 0.8 * torch.randn(num, NUM_FEATURES, generator=generator)
    income, debt, card_use, late_payments, years_employed, age, *_ = features.T
    risk = -3.6 + 0.4 * (debt - income) + 0.9 * late_payments.relu() + 0.3 * age**2
    risk += 0.5 * debt * card_use + (-years_employed).relu() * (-income).relu()
    return TensorDataset(features, torch.bernoulli(risk.sigmoid(), generator=generator).long())


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(NUM_FEATURES, 32), nn.ReLU(), nn.Linear(32, 2))


def auc(scores: torch.Tensor, defaults: torch.Tensor) -> float:
    return float(roc_auc_score(defaults.cpu(), scores.softmax(1)[:, 1].cpu()))


def auc_alone(own: TensorDataset, market: TensorDataset, num_trees: int) -> float:
    """Return a bank's AUC with the better of logistic regression and a random forest."""
    forest = RandomForestClassifier(num_trees, min_samples_leaf=5, random_state=0)
    models = [model.fit(*own.tensors) for model in (LogisticRegression(), forest)]
    features, defaults = market.tensors
    return max(roc_auc_score(defaults, model.predict_proba(features)[:, 1]) for model in models)


def main(is_small: bool) -> dict[str, float]:
    """Return the AUC of each method."""
    num_rounds, num_trees, num_applicants = (8, 10, 3000) if is_small else (40, 200, 20_000)
    banks = {f"bank-{n}": loans(300 + 100 * n, seed=n) for n in range(NUM_BANKS)}
    market = loans(num_applicants, seed=NUM_BANKS, num_clienteles=num_applicants)
    pooled = TensorDataset(*map(torch.cat, zip(*(b.tensors for b in banks.values()), strict=True)))
    task = coterie.Supervised("credit", network, pooled, market, metrics={"auc": auc})
    sgd = functools.partial(torch.optim.SGD, lr=0.2, momentum=0.8, weight_decay=0.002)
    attack = {"simulation": {"attacks": {"bank-7": "sign-flip"}}}
    results = {"all loans in one place": coterie.train(task, sgd, 512, {"epochs": num_rounds})}
    for name, federation in {
        "federated": {},
        "one bank attacks, mean": attack,
        "one bank attacks, median": attack | {"rule": "median"},
    }.items():
        until = {"rounds": num_rounds}
        results[name] = coterie.federate(task, sgd, 64, until, banks, federation=federation)
    alone = [auc_alone(own, market, num_trees) for own in banks.values()]
    aucs = {"a bank alone, on average": statistics.mean(alone), "the best bank alone": max(alone)}
    return aucs | {name: result.summary["metrics"]["auc"] for name, result in results.items()}


if __name__ == "__main__":
    for method, value in main("--small" in sys.argv).items():
        print(f"{method:<26} AUC {value:.3f}")
