"""Lets Spark's own Parquet reader and writer use a folder or an S3 prefix, and describes it to the deltalake package.

A folder must have the same path on the driver and on all executors. A cluster reaches S3 through Hadoop's `s3a`, with
the endpoint and the credentials of the driver. The pyspark package has no `s3a`, so local Spark works on local copies,
which pyarrow downloads and uploads.
"""

import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Self

import pyarrow.fs as pafs
import pyarrow.parquet as pq
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from cluster.errors import SparkError
from cluster.helpers.files import exists, sync_file, sync_folder
from cluster.output.disk import Disk, LocalDisk
from cluster.output.remote_disk import RemoteDisk
from cluster.output.s3 import S3Disk
from cluster.spark.session import is_connect, is_local
from cluster.spark.versions import is_in_query_function

PART_NAME = r"part-\d+-[0-9a-f-]{36}[-.]c\d+(\.(zstd|snappy|gz|lz4\w*))?\.parquet"
"""The pattern of the names that Spark and the deltalake package give to data files."""

_READING = {
    "__globPaths__": "false",  # a folder's name may contain `[` or `*`
    "ignoreMissingFiles": "false",
    "ignoreCorruptFiles": "false",
    "datetimeRebaseMode": "CORRECTED",
    "parquet.page.verify-checksum.enabled": "true",
}
_MISSING_CLASS = re.compile(r"(ClassNotFoundException|NoClassDefFoundError)\b.*(S3AFileSystem|awssdk)")


class UnreachableError(SparkError):
    """The Spark cluster has no file system for this location."""


class WrittenFile(NamedTuple):
    path: str
    """The file's path, relative to the storage's folder."""
    size: int
    metadata: pq.FileMetaData


class SparkStorage:
    """A folder or an S3 prefix as Spark sees it. Closing it deletes the local copies, which ends its DataFrames."""

    def __init__(self, spark: SparkSession, disk: Disk) -> None:
        assert isinstance(disk, LocalDisk | RemoteDisk)
        self.spark = spark
        self.disk = disk
        self.uses_copies = isinstance(disk, RemoteDisk) and is_local(spark)
        self._copies: tempfile.TemporaryDirectory[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._copies is not None:
            self._copies.cleanup()
            self._copies = None

    def read(self, paths: Sequence[str], schema: StructType, base: str | None = None) -> DataFrame:
        """Return the rows of Parquet files. Columns that a file lacks are null.

        Args:
            base: The folder below which names such as `date=2025-06-01` give columns; "" is the storage's own folder.
                With None, folder names are ignored.

        Raises:
            SparkError: Spark cannot reach the storage, or does not find every file.
        """
        if not paths:
            # `createDataFrame` would start Python workers on the executors.
            return self.spark.range(0).selectExpr(*(_null(one.name, one.dataType) for one in schema.fields))
        if self.uses_copies:
            for path in paths:
                self._download(path)
        root, options = self._location()
        folders = {"recursiveFileLookup": "true"} if base is None else {"basePath": f"{root}/{base}"}
        with self._explained():
            reader = self.spark.read.schema(schema).options(**_READING, **options, **folders)
            rows = reader.parquet(*(f"{root}/{path}" for path in paths))
            # Spark only warns about a file that is deleted between its existence check and its listing.
            if _lacks_files(rows, len(set(paths))):
                raise SparkError(f"{self.disk}: a file was deleted while Spark planned the query")
        return rows

    def write(
        self, rows: DataFrame, folder: str, partition_by: Sequence[str] = (), **settings: Any
    ) -> list[WrittenFile]:
        """Write Parquet files durably into a new folder, and return them. `settings` are options of Spark's writer.

        Raises:
            SparkError: Spark cannot reach the storage, or not all of its machines share the folder.
        """
        root, options = self._location()
        with self._explained():
            rows.write.options(**settings, **options).parquet(
                f"{root}/{folder}", partitionBy=list(partition_by) or None
            )
        if isinstance(self.disk, LocalDisk):
            written = _synced(self.disk.root, folder)
            # An executor that lacks the shared folder writes to its own disk, and Spark still reports success.
            if not is_local(self.spark) and sum(one.metadata.num_rows for one in written) != rows.count():
                remedy = "all its machines must share this folder"
                raise SparkError(f"{self.disk}: some of Spark's files are missing; {remedy}")
            return written
        if not self.uses_copies:
            return _listed(self.disk.system, self.disk.root, folder)
        written = _listed(pafs.LocalFileSystem(), str(self._copy("")), folder)
        for file in written:
            with open(self._copy(file.path), "rb") as copy, self._open(file.path, "output") as target:
                shutil.copyfileobj(copy, target)
        shutil.rmtree(self._copy(folder))
        return written

    def local_disk(self) -> LocalDisk | None:
        """Return the folder in which the driver finds the files that Spark reads, if there is one."""
        if isinstance(self.disk, LocalDisk):
            return self.disk
        return LocalDisk(self._copy("")) if self.uses_copies else None

    def _location(self) -> tuple[str, dict[str, str]]:
        """Return the URI by which Spark knows the storage, and the Hadoop settings that it needs."""
        if isinstance(self.disk, LocalDisk):
            return spark_path(self.disk.root), {}
        if self.uses_copies:
            return spark_path(self._copy("")), {}
        if not isinstance(self.disk, S3Disk):
            raise UnreachableError(f"{self.disk}: a Spark cluster can use only a shared folder or S3")
        return f"s3a://{self.disk.root}", hadoop_settings(self.disk, is_shared=is_connect(self.spark))

    def _copy(self, path: str) -> Path:
        if self._copies is None:
            self._copies = tempfile.TemporaryDirectory(prefix="kittiwake-spark-")
        return Path(self._copies.name, path)

    def _open(self, path: str, direction: str) -> Any:
        assert isinstance(self.disk, RemoteDisk)
        return getattr(self.disk.system, f"open_{direction}_stream")(f"{self.disk.root}/{path}", compression=None)

    def _download(self, path: str) -> None:
        copy = self._copy(path)
        if exists(copy):  # neither segments nor a table's files ever change
            return
        copy.parent.mkdir(parents=True, exist_ok=True)
        draft = copy.with_name("_draft")
        with self._open(path, "input") as source, open(draft, "wb") as target:
            shutil.copyfileobj(source, target, 8 * 2**20)
        draft.rename(copy)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # Py4J's errors and Spark's have no common base class
            if _MISSING_CLASS.search(str(error)):
                remedy = (
                    "add org.apache.hadoop:hadoop-aws, in the version of Spark's hadoop-client-api JAR, to "
                    "spark.jars.packages, which also fetches the AWS SDK; or use local Spark"
                )
                raise UnreachableError(f"{self.disk}: the Spark cluster cannot use S3; {remedy}") from error
            if isinstance(error, PySparkException) and "PATH_NOT_FOUND" in str(error):
                reason = "it was deleted, or the folder does not have the same path on all of Spark's machines"
                raise SparkError(f"{self.disk}: Spark does not find a file: {reason}") from error
            raise


def spark_path(path: Path) -> str:
    """Return a local path as Hadoop's URI, because a cluster has another working directory and default file system."""
    return f"file://{path.resolve()}"


def _lacks_files(rows: DataFrame, wanted: int) -> bool:
    try:
        return len(rows.inputFiles()) < wanted
    except PySparkException as error:
        if is_in_query_function(error):  # Declarative Pipelines list the files later
            return False
        raise


def _null(name: str, kind: Any) -> str:
    return f"CAST(NULL AS {kind.simpleString()}) AS `{name.replace('`', '``')}`"


def _listed(system: pafs.FileSystem, root: str, folder: str) -> list[WrittenFile]:
    found = system.get_file_info(pafs.FileSelector(f"{root}/{folder}", recursive=True, allow_not_found=True))
    return [
        WrittenFile(one.path.removeprefix(f"{root}/"), one.size, pq.read_metadata(one.path, filesystem=system))
        for one in sorted(found, key=lambda one: one.path)
        if one.is_file and one.extension == "parquet" and "/_temporary/" not in one.path.removeprefix(root)
    ]


def _synced(root: Path, folder: str) -> list[WrittenFile]:
    """Flush the files that Spark has written, and delete Hadoop's checksum files, which no vacuum would."""
    root = root.resolve()
    if not exists(root / folder):
        raise SparkError(f"{root}: Spark wrote to another machine's folder; all its machines must share this one")
    for checksum in (root / folder).rglob(".*.crc"):
        checksum.unlink()
    written = _listed(pafs.LocalFileSystem(), str(root), folder)
    for file in written:
        with open(root / file.path, "rb") as opened:
            sync_file(opened.fileno())
    for parent in {parent for file in written for parent in Path(file.path).parents}:
        sync_folder(root / parent)
    return written


def _connection(disk: S3Disk) -> dict[str, str]:
    """Return the endpoint, the region and the explicit credentials that pyarrow uses, however they were given."""
    (given,) = disk.system.__reduce__()[1]  # the only way in which pyarrow reveals what it has parsed from a URI
    endpoint = given["endpoint_override"]
    if endpoint and "://" not in endpoint:
        endpoint = f"{given['scheme']}://{endpoint}"
    found = {name: given[name] for name in ("region", "access_key", "secret_key", "session_token")}
    return {name: value for name, value in (found | {"endpoint": endpoint}).items() if value}


def hadoop_settings(disk: S3Disk, *, is_shared: bool = False) -> dict[str, str]:
    """Return the `s3a` settings for a location. Whatever the location leaves open is left to the cluster.

    Args:
        is_shared: Whether Spark's JVMs also serve other users' sessions.
    """
    connection = _connection(disk)
    names = {"region": "endpoint.region"}
    settings = {names.get(name, name.replace("_", ".")): value for name, value in connection.items()}
    # Hadoop caches one client per bucket, which would give these keys to other sessions. Everywhere else the cache must
    # stay on, because Spark never closes the clients that it creates for each file, and they keep threads and memory.
    if is_shared and "access_key" in connection:
        settings["impl.disable.cache"] = "true"
    if "endpoint" in connection:
        settings["path.style.access"] = "true"
    if "access_key" in connection:
        provider = "Temporary" if "session_token" in connection else "Simple"
        settings["aws.credentials.provider"] = f"org.apache.hadoop.fs.s3a.{provider}AWSCredentialsProvider"
    return {f"fs.s3a.{name}": value for name, value in settings.items()}


def delta_location(disk: Disk, path: str) -> tuple[str, dict[str, str]]:
    """Return the URI and the `storage_options` with which the deltalake package opens the table at a relative path."""
    if isinstance(disk, LocalDisk):
        return str(disk.root.resolve() / path), {}
    if not isinstance(disk, S3Disk):
        raise SparkError(f"{disk}: a Delta table must be in a folder or on S3")
    connection = _connection(disk)
    names = {"access_key": "access_key_id", "secret_key": "secret_access_key", "endpoint": "endpoint_url"}
    options = {f"aws_{names.get(name, name)}": value for name, value in connection.items()}
    if connection.get("endpoint", "").startswith("http://"):
        options["aws_allow_http"] = "true"
    return f"s3://{disk.root}/{path}", options
