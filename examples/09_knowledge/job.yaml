# Five models with 50 labelled digits each teach one another:
#
#   coterie train examples/09_knowledge/job.yaml
#   coterie explain knowledge          # why each update was accepted or rejected
#   coterie graph knowledge --out teachers.graphml
#   coterie train examples/09_knowledge/job.yaml --set agents=3   # in three processes
#
# Models of the same shape exchange parameters. All models exchange prototypes, which are the mean
# features of each class. The last model is narrower than the others.

name: knowledge

task:
  kind: separate
  tasks:
    ann: &digits
      model: {call: "coterie.tasks.digits:model", with: {width: 16}}
      train: {call: "coterie.tasks.digits:few_labels", with: {agent: 0}}
      test: coterie.tasks.digits:test_set
      metrics: {accuracy: coterie.tasks.digits:accuracy}
      classes: ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]
    bob: {<<: *digits, train: {call: "coterie.tasks.digits:few_labels", with: {agent: 1}}}
    cleo: {<<: *digits, train: {call: "coterie.tasks.digits:few_labels", with: {agent: 2}}}
    dan:
      <<: *digits
      train: {call: "coterie.tasks.digits:few_labels", with: {agent: 3}}
      priority: 2
    eve:
      <<: *digits
      model: {call: "coterie.tasks.digits:model", with: {width: 8}}
      train: {call: "coterie.tasks.digits:few_labels", with: {agent: 4}}

knowledge:
  method: [parameters, prototypes]
  every: 10
  groups: all
  share: all
  acceptance: open  # with five labels per digit, none can be spared for testing updates
  codec: fp16

optimizer: {call: "torch.optim:Adam", with: {lr: 0.006}}
batch: 20
until: {steps: 100}
score_every: 10  # an epoch has only three steps
