"""A Keras script with callbacks, sample weights and a partial last batch, in several variants."""

import keras
import numpy as np
import torch
from keras import callbacks, layers
from script_parts import may_fail, options

kind = options.get("model", "dropout")
keras.utils.set_random_seed(0)
x = np.random.randn(53, 5, 4).astype("float32")
x[np.arange(5) >= np.random.randint(1, 6, (53, 1))] = 0
y = np.random.randint(3, size=(53, 5))
weights = np.random.rand(53, 5).astype("float32")


class Batches(keras.utils.PyDataset):
    order = np.arange(53)

    def __len__(self):
        return 5

    def __getitem__(self, at):
        rows = self.order[12 * at : 12 * at + 12]
        return x[rows], y[rows]

    def on_epoch_end(self):
        np.random.shuffle(self.order)


class OwnStep(keras.Sequential):
    def train_step(self, data):
        self.zero_grad()
        predictions = self(data[0], training=True)
        noise = keras.random.normal(predictions.shape, stddev=0.1)
        loss = self.compute_loss(y=data[1], y_pred=predictions + noise)
        loss.backward()
        self.optimizer.apply([weight.value.grad.sign() for weight in self.trainable_weights])
        return {"loss": loss, "norm": self.weights[0].value.norm()}


class Failures(callbacks.Callback):
    num_steps = 0

    def on_train_batch_end(self, batch, logs):
        self.num_steps += 1
        may_fail(str(self.num_steps))
        if self.num_steps == options.get("stop_at"):
            self.model.stop_training = True


if kind == "float16":
    keras.mixed_precision.set_global_policy("mixed_float16")
base = layers.Dense(8, "tanh", kernel_regularizer="l2", kernel_constraint="max_norm")
middle = layers.BatchNormalization() if kind == "norm" else layers.GaussianNoise(0.1)
body = [layers.Masking(), base, middle, layers.Dropout(0.3), layers.Dense(3, dtype="float32")]
model = (OwnStep if kind == "custom" else keras.Sequential)([keras.Input((5, 4)), *body])
loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
data = {"x": x, "y": y, "sample_weight": weights, "batch_size": 12}
data = {"x": Batches(workers=options["workers"])} if "workers" in options else data
failures, histories, predictions = Failures(), [], []
for stage in range(options.get("num_fits", 1)):
    base.trainable = stage + 1 == options.get("num_fits", 1)
    optimizer = keras.optimizers.Adam(0.1, **options.get("adam", {}))
    if kind == "float16":
        optimizer = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(), 2.0**40)
    model.compile(optimizer, loss, weighted_metrics=["accuracy"])
    chosen = [
        failures,
        callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=1, min_delta=0.05),
        callbacks.EarlyStopping(patience=3, restore_best_weights=True),
        callbacks.ModelCheckpoint("best.weights.h5", save_best_only=True, save_weights_only=True),
        callbacks.CSVLogger("log.csv", append=True),
    ]
    validation = x[:20], (y[:20] + 1) % 3
    history = model.fit(**data, epochs=7, validation_data=validation, callbacks=chosen, verbose=2)
    histories.append(history.history)
    predictions.append(model.predict(x[:4], verbose=0))
model.save("model.keras")
result = {"weights": model.get_weights(), "optimizer": [v.numpy() for v in optimizer.variables]}
model.load_weights("best.weights.h5")
result |= {"best": model.get_weights(), "history": histories, "predictions": predictions}
torch.save(keras.tree.map_structure(torch.tensor, result), "result.pt")
