"""Generate image thumbnails.

It requires ``pillow``, and workers on other machines need the images at the same path.

    raftq work thumbnails --processes 2
    python thumbnails.py holiday/*.jpg          # prints the thumbnails' paths
"""

import sys
import tempfile
from pathlib import Path

from PIL import Image, UnidentifiedImageError  # pip install pillow

import raftq

app = raftq.App("/pictures")


@app.job(attempts=3, timeout="1m", keep="1d")
def thumbnail(picture: Path, width: int = 320) -> Path:
    small = picture.with_suffix(f".{width}.jpg")
    try:
        with Image.open(picture) as image:
            image.thumbnail((width, width))
            image.convert("RGB").save(small)
    except UnidentifiedImageError as error:
        raise raftq.Reject(str(error)) from error
    return small


def test_thumbnail_shrinks_picture():
    with tempfile.TemporaryDirectory() as folder, app.inline():
        picture = Path(folder, "harbour.png")
        Image.new("RGB", (1200, 800)).save(picture)
        with Image.open(thumbnail.enqueue(picture).result()) as small:
            assert small.size == (320, 213)


if __name__ == "__main__":
    with app.batch():
        jobs = [thumbnail.enqueue(Path(name).resolve()) for name in sys.argv[1:]]
    for job in jobs:
        print(job.result(timeout="5m"))
