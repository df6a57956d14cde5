import pytest

from coterie.deploy.check.report import check_folder
from coterie.errors import JobError
from tests.support.deployments import program

DEFINITIONS = """
kind: List
items:
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  spec:
    group: test.example
    names: {kind: Pool}
    versions:
    - name: v1
      served: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              required: [most]
              x-kubernetes-validations:
              - {rule: "!has(self.least) || self.least <= self.most", message: too many}
              - {rule: self == oldSelf}
              properties:
                least: {type: integer, minimum: 0, exclusiveMinimum: true}
                most: {type: integer, default: 5}
                port: {x-kubernetes-int-or-string: true}
                free: {type: object, x-kubernetes-preserve-unknown-fields: true}
                link: {type: string, x-kubernetes-validations: [rule: isURL(self)]}
"""


def check(folder, spec, definitions=DEFINITIONS):
    (folder / "crds.yaml").write_text(definitions)
    head = "apiVersion: test.example/v1\nkind: Pool\nmetadata: {name: a}\n"
    (folder / "pool.yaml").write_text(f"{head}spec: {spec}")
    return check_folder(folder / "pool.yaml", program(), "", [folder / "crds.yaml"])


def test_defaults_count_and_what_cannot_be_evaluated_is_a_note(tmp_path):
    report = check(tmp_path, "{least: 5, port: http, free: {a: 1}, link: a}")
    assert report.problems == []
    assert ["isURL" in note.text for note in report.notes] == [True]


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        ("{least: 6}", "too many"),
        ("{least: 0}", "exclusiveMinimum 0"),
        ("{least: a}", "a whole number"),
        ("{lest: 1}", "Did you mean 'least'?"),
        ("{port: true}", "a whole number or text"),
    ],
)
def test_schema_and_rules_are_checked(tmp_path, spec, said):
    (problem,) = check(tmp_path, spec).problems
    assert said in problem.text


@pytest.mark.parametrize("text", ["kind: Pod", "a: [", DEFINITIONS.replace("- name:", "- nam:")])
def test_other_files_are_no_definitions(tmp_path, text):
    with pytest.raises(JobError, match=r"no CustomResourceDefinition|lack names|not valid YAML"):
        check(tmp_path, "{}", text)
