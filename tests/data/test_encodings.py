"""Files in the encodings of Windows give the result of a copy in UTF-8, or name the candidates."""

# ruff: noqa: RUF001

import codecs
import json
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config import text_encoding
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.data.files.sources import DataSource, choose_encoding
from coterie.data.pretrained.base_model import pinned
from coterie.data.samples.datasets import read_table
from coterie.data.tables.records import read_records
from coterie.errors import JobError
from coterie.llm.post_training.records import RecordReader
from coterie.tasks.building.table_task import read_datasets

TEXTS = {
    "gb18030": "城市,价格\n北京的房子很贵,1\n上海今天下雨了,2\n我们明天去广州看朋友,3\n",
    "cp950": "城市,價格\n臺北的房子很貴,1\n高雄今天下雨了,2\n我們明天去臺南看朋友,3\n",
    "cp932": "都市,価格\n東京の家賃は高いです,1\n大阪では雨が降っています,2\n表示ソフト①,3\n",
    "cp949": "도시,가격\n서울의 집은 비쌉니다,1\n부산에는 비가 옵니다,2\n내일 친구를 만납니다,3\n",
    "cp1251": "город,цена\nВ Москве дорогие квартиры,1\nВ Казани сегодня идёт дождь,2\n",
    "cp1256": "المدينة,السعر\nالشقق في القاهرة غالية,1\nالسماء تمطر اليوم في عمان,2\n",
    "cp1252": "Stadt,Größe\nMünchen ist schön,1\nKöln hat große Straßen,2\n",
}


def write(path, text, encoding):
    path.write_bytes(text.encode(encoding))
    return DataSource.of(path)


@pytest.mark.parametrize("encoding", TEXTS)
def test_a_table_is_read_like_its_copy_in_utf8(tmp_path, encoding):
    names = TEXTS[encoding].partition("\n")[0].split(",")
    source = write(tmp_path / "a.csv", TEXTS[encoding], encoding)
    found, [note] = choose_encoding([source], None)
    assert found == encoding
    assert names[1] in note
    copy = write(tmp_path / "b.csv", TEXTS[encoding], "utf-8")
    assert choose_encoding([copy], None) == ("", [])
    tables = (read_records(each.read_as(found), names) for each in (source, copy))
    assert next(tables).rows == next(tables).rows


def test_the_added_kanji_of_windows_are_read():
    content = (TEXTS["cp932"] + "髙橋①,㈱山﨑\n").encode("cp932")
    assert text_encoding.detect_encoding(content) == "cp932"


def test_norwegian_towns_are_not_read_as_baltic(tmp_path):
    text = "town;quantity\r\n" + "Oslo;1\r\nTromsø;2\r\nBodø;3\r\n" * 30
    source = write(tmp_path / "a.csv", text, "cp1252")
    assert choose_encoding([source], None) == ("", [])
    with pytest.raises(JobError, match=r"cp1252 .*'Tromsø;2'.*--encoding"):
        read_records(source, ["town"])
    assert read_records(source.read_as("cp1252"), ["town"]).column("town")[1] == "Tromsø"


@pytest.mark.parametrize("encoding", ["cp1250", "iso8859-2"])
def test_a_rare_encoding_is_not_taken_for_that_of_windows(encoding):
    text = "opis\nSąsiedzi świętują dziś\nKsiążka leży na środku\nWłaśnie są w mieście\n"
    assert text_encoding.detect_encoding(text.encode(encoding)) == encoding


def test_the_candidates_are_shown_where_they_differ(tmp_path):
    source = write(tmp_path / "a.csv", f"a,b\n{'word ' * 30}Bodø,1\n", "cp1252")
    with pytest.raises(JobError, match=r"in cp1252 [^:]*: '[word ]* Bodø,1'"):
        read_records(source, ["a"])


def test_errors_quote_values_in_their_own_script(tmp_path):
    source = write(tmp_path / "a.jsonl", json.dumps({"a": ["三室", "\x9b\ud800"]}), "utf-8")
    with pytest.raises(JobError, match=r'holds \["三室", "\\u009b\\ud800"\]'):
        read_records(source, ["a"])
    source = write(tmp_path / "a.jsonl", '{"a": 1}\n"三室"\n', "utf-8")
    with pytest.raises(JobError, match='has "三室" in'):
        read_records(source, ["a"])


def test_numbered_cells_do_not_outweigh_the_others():
    text = TEXTS["cp1251"] + "".join(f"УИК №{n},1\n" for n in range(500))
    assert text_encoding.detect_encoding(text.encode("cp1251")) == "cp1251"


def test_an_unclear_encoding_stops_only_a_reader_that_depends_on_it(tmp_path):
    source = write(tmp_path / "a.csv", "a,b\nBodø,1\n", "cp1252")
    assert choose_encoding([source], None) == ("", [])
    assert read_records(source, ["b"]).column("b") == ["1"]
    assert read_table(source.path, ["b"]).tensors[0].tolist() == [[1]]
    with pytest.raises(JobError, match=r"line 2 is not in UTF-8, but may be in .*--encoding"):
        read_records(source, ["a"])


def test_a_short_table_needs_its_encoding_named(tmp_path):
    source = write(tmp_path / "a.csv", "Größe,b\n1,2\n", "cp1252")
    with pytest.raises(JobError, match="line 1 is not in UTF-8"):
        read_table(source.path, ["Größe"])
    assert read_table(source.path, ["Größe"], encoding="cp1252").tensors[0].tolist() == [[1]]


def test_the_encoding_of_the_run_applies_to_a_file_that_passes_for_utf8(tmp_path):
    source = write(tmp_path / "a.csv", "price\n5元\n", "gbk")  # This is also valid UTF-8.
    encoding, _ = choose_encoding([source], None, of_run="gb18030")
    assert read_records(source.read_as(encoding), ["price"]).column("price") == ["5元"]


@pytest.mark.parametrize(("word", "encoding"), [("男", "gb18030"), ("Да", "cp1251")])
def test_the_encoding_of_the_run_applies_to_a_short_file(tmp_path, word, encoding):
    source = write(tmp_path / "a.csv", f"city\n{word}\n", encoding)
    assert choose_encoding([source], None)[0] == ""
    assert choose_encoding([source], None, of_run=encoding)[0] == encoding


def test_the_encoding_of_the_run_does_not_apply_to_a_file_in_another(tmp_path):
    source = write(tmp_path / "a.csv", TEXTS["cp1251"], "cp1251")
    assert choose_encoding([source], None, of_run="cp1252")[0] == "cp1251"


@pytest.mark.parametrize("encoding", ["", "cp1251"])
@pytest.mark.parametrize("end", ["дождь,3\n".encode("cp1251"), "дождь".encode()[:-1] + b",3\n"])
def test_damaged_utf8_is_not_taken_for_another_encoding(tmp_path, end, encoding):
    (path := tmp_path / "a.csv").write_bytes(TEXTS["cp1251"].encode() + end)
    assert choose_encoding([path], None) == ("", [])
    with pytest.raises(JobError, match=r"line 4 is not in UTF-8.*damaged or mix"):
        read_records(DataSource.of(path).read_as(encoding), ["город"])


def test_a_file_that_mixes_utf8_with_another_encoding_is_refused(tmp_path):
    text = "Les élèves répètent leur leçon à côté de la fenêtre\n"
    (path := tmp_path / "a.csv").write_bytes(f"a\n{text}".encode() + text.encode("cp1252"))
    assert choose_encoding([path], None) == ("", [])


def test_a_damaged_line_does_not_lead_to_another_encoding(tmp_path):
    (path := tmp_path / "a.csv").write_bytes(TEXTS["gb18030"].encode("gbk") + b"\xb1,4\n")
    assert choose_encoding([path], None) == ("", [])
    with pytest.raises(JobError, match="not in UTF-8"):
        read_records(path, ["城市"])
    with pytest.raises(JobError, match="Line 5 is not valid in gb18030"):
        read_records(DataSource.of(path).read_as("gb18030"), ["城市"])


def test_files_in_different_encodings_and_unknown_names_are_refused(tmp_path):
    files = [write(tmp_path / f"{name}.csv", TEXTS[name], name) for name in ("cp932", "cp1251")]
    with pytest.raises(JobError, match=r"cp932 \(Japanese\), but .* cp1251"):
        choose_encoding(files, None)
    for name in ("ansi?", "base64"):
        with pytest.raises(JobError, match="is not an encoding"):
            choose_encoding(files, name)


def test_a_job_is_read_in_its_encoding_and_never_guesses(tmp_path):
    write(tmp_path / "a.csv", TEXTS["gb18030"], "gbk")
    columns = [{"name": "城市", "type": "text"}]
    keys = {"train": "a.csv", "test": "a.csv", "label": "价格", "columns": columns}
    assert len(read_datasets(TableSpec(**keys, encoding="GBK"), tmp_path)[0]) == 3
    with pytest.raises(JobError, match=r"may be in gb18030.*`encoding`"):
        read_datasets(TableSpec(**keys), tmp_path)
    assert not {"encoding", "data_version", "missing"} & TableSpec(**keys).model_dump().keys()


def test_records_for_a_language_model_keep_their_encoding(tmp_path):
    record = {"prompt": "表示ソフトとは", "response": "能力です"}  # These contain the byte of "\".
    write(tmp_path / "a.jsonl", json.dumps(record, ensure_ascii=False), "cp932")
    spec = LanguageModelSpec(model="base", train="a.jsonl", encoding="shift_jis")
    [(_, records)] = RecordReader(spec, tmp_path, []).read("a.jsonl", lambda _, r, o: r, True)
    assert records == [record]
    with pytest.raises(JobError, match=r"`task\.encoding` cannot change"):
        pinned(spec.model_copy(update={"encoding": "gb18030"}), tmp_path, spec.model_dump())


@pytest.mark.slow
def test_the_commands_store_the_encoding_and_write_predictions_for_excel(tmp_path, monkeypatch):
    def run(*arguments, exit_code=0):
        result = CliRunner().invoke(app, arguments)
        assert result.exit_code == exit_code, result.output
        return result.output

    monkeypatch.chdir(tmp_path)
    areas = ["暂无" if n % 9 == 0 else f"{n}平米" for n in range(30, 90)]
    rows = [f"{'北京' if n % 2 else '上海'},{a},{'是否'[n % 2]}\n" for n, a in enumerate(areas)]
    for name, encoding in (("a.csv", "gbk"), ("b.csv", "utf-8"), ("c.csv", "cp950")):
        text = "".join(["城市,面积,成交\n", *rows]).replace("积", "值").replace("暂无", "未知")
        write(Path(name), text, encoding)
    assert "read as gb18030" in run("train", "a.csv", "--label=成交", "--set=until={steps: 2}")
    assert yaml.safe_load(Path("a.yaml").read_bytes())["task"]["encoding"] == "gb18030"
    for name in "abc":
        run("predict", "a", f"{name}.csv", "--out", f"{name}-out.csv")
    [content] = {Path(f"{name}-out.csv").read_bytes() for name in "abc"}
    assert content.startswith(codecs.BOM_UTF8 + b"prediction")
    Path("runs/a").rename("runs/房价")
    run("plot", "房价", "--out", "curves.csv")
    Path("runs/房价").rename("runs/a")
    assert Path("curves.csv").read_bytes().startswith(codecs.BOM_UTF8 + b"run,")
    assert "accuracy" in run("evaluate", "a", "c.csv", "--encoding=big5")
    changed = run("train", "a.yaml", "--resume", "--set=task.encoding=big5", exit_code=2)
    assert "`task.encoding` cannot change" in changed
