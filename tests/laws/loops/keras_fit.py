"""Keras's `fit` with a validation split, a checkpoint of the best weights and a history."""

import json

import keras
from synthetic import vectors

EPOCHS = 4

keras.utils.set_random_seed(0)
x_train, y_train = (tensor.numpy() for tensor in vectors(500, 0).tensors)
x_test, y_test = (tensor.numpy() for tensor in vectors(80, 1).tensors)

model = keras.Sequential(
    [
        keras.Input((64,)),
        keras.layers.Dense(32, activation="relu"),
        keras.layers.Dense(4, activation="softmax"),
    ]
)
model.compile(optimizer="adam", loss="sparse_categorical_crossentropy", metrics=["accuracy"])
callbacks = [
    keras.callbacks.ModelCheckpoint("best.weights.h5", save_best_only=True, save_weights_only=True),
    keras.callbacks.EarlyStopping(patience=2),
]
history = model.fit(
    x_train,
    y_train,
    batch_size=32,
    epochs=EPOCHS,
    validation_split=0.2,
    callbacks=callbacks,
    shuffle=False,
    verbose=2,
)

loss, accuracy = model.evaluate(x_test, y_test, verbose=0)
print(f"test loss {loss:.4f}, accuracy {accuracy:.4f}")
with open("history.json", "w") as file:
    json.dump(history.history, file)
model.save_weights("final.weights.h5")
